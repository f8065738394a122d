"""Shared database servers. Each process starts one of each kind on first use."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from tests.examples.transactions.database_servers import SERVERS, DatabaseServer, Mariadb, Postgresql
from tests.registry.servers import owned


@pytest.fixture(scope="session")
def postgresql() -> Iterator[Postgresql]:
    """Provide a running PostgreSQL server. A test that kills it must restart it."""
    with owned(Postgresql()) as server:
        asyncio.run(server.start())
        yield server


@pytest.fixture(scope="session")
def mariadb() -> Iterator[Mariadb]:
    """Provide a MariaDB server with snapshot isolation, which is the default since MariaDB 11.6.2."""
    with owned(Mariadb("--innodb-snapshot-isolation=ON")) as server:
        asyncio.run(server.start())
        yield server


@pytest.fixture(params=SERVERS)
def server(request: pytest.FixtureRequest) -> DatabaseServer:
    """Provide each database server in turn."""
    running: DatabaseServer = request.getfixturevalue(request.param)
    return running
