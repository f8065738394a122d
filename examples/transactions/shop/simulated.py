"""The shop's servers on simulated hosts, for testing how crashes and partitions affect orders."""

import contextlib
from pathlib import Path
from typing import Any

from examples.transactions.shop.servers import TABLES, open_database, serving
from rpcfw.testing import Host, Simulation
from rpcfw.testing.sqlite import Connection, connect

URLS = {name: f"tcp://{name}:7000" for name in TABLES}
"""The server URLs. Each host is named after its server."""


class SimulatedShop:
    """The four servers, each with a database on a simulated disk that survives crashes."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self._connections: list[Connection] = []  # apsw warns about connections that a crash drops
        for name in TABLES:
            simulation.host(name, self._serve)

    async def _serve(self, host: Host) -> None:
        def opened(path: str | Path) -> Any:
            self._connections.append(connect(host.disk, str(path)))
            return self._connections[-1]

        database = await open_database(host.name, "shop.db", connect=opened)
        async with serving(host.name, URLS, database, "tcp://0.0.0.0:7000") as server:
            await server.wait_closed()

    def rows(self, name: str, query: str) -> list[tuple[Any, ...]]:
        """Run a query on a server's database."""
        with contextlib.closing(connect(self._simulation.host(name).disk, "shop.db")) as database:
            return database.execute(query).fetchall()
