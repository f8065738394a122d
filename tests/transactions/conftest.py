"""Databases for the tests of `rpcfw.transactions`."""

import pytest

from tests.examples.transactions.conftest import mariadb, postgresql  # noqa: F401
from tests.examples.transactions.database_servers import SERVERS


@pytest.fixture(params=["sqlite", *SERVERS])
def url(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/test.db"
    return request.getfixturevalue(request.param).new_url().replace("?socket=", "?unix_socket=")


@pytest.fixture
def file(tmp_path):
    return f"sqlite:///{tmp_path}/test.db"
