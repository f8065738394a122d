"""Run the shop's four servers as processes and inspect their databases."""

import asyncio
import contextlib
import os
import sqlite3
import struct
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec

import rpcfw
from examples.ports import free_port, free_url
from examples.processes import ServerProcess
from examples.transactions.contract import Coordinator
from examples.transactions.database import Database, database_at
from examples.transactions.demo.recorder import Kind, ProcessRecorder, RecordedEvent
from examples.transactions.demo.server import CENTS, PIECES, CrashControl
from examples.transactions.messages.contract import Broker
from examples.transactions.shop.audit import UNFINISHED, audit
from examples.transactions.shop.customers import Told
from examples.transactions.shop.servers import PARTICIPANTS, connect_to

UNDECIDED = "SELECT number FROM orders WHERE is_confirmed = 0"
_FRAME = struct.Struct(">II8s8x")
"""The header of an SQLite WAL frame: page number, database size (only in commit frames) and salt."""


class ShopProcesses:
    """The shop's server processes. Use it as ``async with shop.running()``.

    Args:
        folder: the directory for logs and SQLite files.
        database: a database URL with `{}` in place of the database name, or empty to use SQLite.
        coordinators: number of coordinators. Multiple coordinators use Raft and provide no message broker.
        is_recorded: whether the servers record their events and can be told to crash.

    Attributes:
        urls: the server URLs by name.
        told: the order results that customers have received.
        coordinator, broker: stubs whose calls are not recorded.
        recorder: the recorder for customer calls. Only set if `is_recorded` is true.
    """

    coordinator: Coordinator
    broker: Broker | None
    recorder: ProcessRecorder

    def __init__(
        self, folder: Path, database: str = "", *, coordinators: int = 1, is_recorded: bool = False
    ) -> None:
        several = [f"coordinator-{number}" for number in range(1, coordinators + 1)]
        names = [*(several if coordinators > 1 else ["coordinator"]), *PARTICIPANTS]
        urls = {name: free_url() for name in names}
        self.urls = {name: urls[name] for name in PARTICIPANTS}
        self.urls["coordinator"] = ",".join(url for name, url in urls.items() if name not in PARTICIPANTS)
        self.told = Told()
        self._control_ports = {name: free_port() for name in names}
        files = {name: str(folder / f"{name}.db") for name in names}
        self._places = {name: database.replace("{}", name) for name in names} if database else files
        if coordinators > 1:  # a member of an earlier cluster cannot join a new one
            self._places |= {name: str(folder / f"{name} at {self._control_ports[name]}") for name in several}
        self._databases: dict[str, Database] = {}
        self._is_file = not database
        self._earlier: set[str] = set()
        self._record = folder / "record" if is_recorded else None
        self._read_bytes = 0
        self.servers = {name: ServerProcess(name, folder / f"{name}.log") for name in names}

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Start all servers, and kill them on exit."""
        async with contextlib.AsyncExitStack() as stack:
            if self._record is not None:
                self.recorder = ProcessRecorder(
                    "customer", stack.enter_context(self._record.open("ab", buffering=0))
                )
            for server in self.servers.values():
                stack.push_async_callback(server.kill)
            await asyncio.gather(*map(self.start, self.servers))
            for name in PARTICIPANTS:
                self._databases[name] = database_at(self._places[name])
                stack.push_async_callback(self._databases[name].close)
            self._earlier = await self._orders()
            client = await stack.enter_async_context(connect_to(self.urls["coordinator"]))
            self.coordinator = client.stub(Coordinator)
            self.broker = client.stub(Broker) if "coordinator" in self.servers else None
            yield

    async def start(self, name: str) -> None:
        """Start or restart a server."""
        command = ["-m", "examples.transactions.demo.server", name, self._places[name]]
        command += [f"{other}={url}" for other, url in self.urls.items()]
        if self._record is not None:
            command += [
                "--control",
                f"tcp://127.0.0.1:{self._control_ports[name]}",
                "--record",
                str(self._record),
            ]
        await self.servers[name].launch(command, "ready")

    async def die_at(self, who: str, kind: Kind, what: str, nth: int = 1) -> None:
        """Make a recorded server crash at a future event. With several coordinators, the leader crashes."""
        for name in self._named(who):
            if self.servers[name].state == "up":
                async with rpcfw.connect(f"tcp://127.0.0.1:{self._control_ports[name]}") as client:
                    await client.stub(CrashControl).die_at(kind, what, nth)

    async def ended(self, who: str) -> str:
        """Wait for a server to exit, and return the name of its process."""
        waiting = {asyncio.create_task(self.servers[name].ended(), name=name) for name in self._named(who)}
        done, others = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        for other in others:
            other.cancel()
        if others:
            await self.die_at(who, "point", "", 0)  # disarm the remaining coordinators
        return done.pop().get_name()

    def _named(self, who: str) -> list[str]:
        return [name for name in self.servers if name.partition("-")[0] == who]

    def events(self) -> list[RecordedEvent]:
        """Return the events recorded since the previous call."""
        assert self._record is not None
        with self._record.open("rb") as file:
            file.seek(self._read_bytes)
            lines = file.read()
        self._read_bytes += len(lines)
        found = msgspec.json.decode(b"[" + b",".join(lines.splitlines()) + b"]", type=list[RecordedEvent])
        return sorted(found, key=lambda event: event.at)

    async def settled(self, besides: str = "") -> None:
        """Wait until all work has finished, ignoring the transaction `besides`."""
        while True:
            unfinished = {status.gid for status in await self.coordinator.unfinished()} - {besides}
            undelivered = self.broker is not None and await self.broker.undelivered()
            undecided = await self.read("orders", f"{UNDECIDED} UNION SELECT id FROM {UNFINISHED}")
            unsent = [await self.read(name, "SELECT id FROM rpcfw_outbox") for name in PARTICIPANTS]
            if not (unfinished or undelivered or undecided or any(unsent)):
                return
            await asyncio.sleep(0.01)

    async def read(self, name: str, query: str) -> list[tuple[Any, ...]]:
        """Run a query on a server's database."""
        if self._is_file:  # a transaction would lock the whole file
            with contextlib.closing(sqlite3.connect(self._places[name])) as database:
                return database.execute(query).fetchall()
        held = await self._databases[name].hold()  # reads in a held transaction take no locks
        try:
            return await held.run(lambda tables: tables.rows(query))
        finally:
            await held.rollback()

    async def write(self, name: str, statement: str, *values: str) -> None:
        """Modify a server's database directly, bypassing the server."""
        await self._databases[name].transact(lambda tables: tables.run(statement, *values))

    async def wrong(self) -> list[str]:
        """Wait for all work to finish, then return any inconsistencies in money, stock and order results."""
        async with (
            connect_to(self.urls["coordinator"]) as coordinator,
            connect_to(self.urls["orders"]) as orders,
        ):
            await self.told.ask(coordinator, orders)
        self.told.unknown.clear()
        await self.settled()
        loop = asyncio.get_running_loop()

        def read(name: str, query: str) -> list[tuple[Any, ...]]:
            return asyncio.run_coroutine_threadsafe(self.read(name, query), loop).result()

        numbers = await self._orders() - self._earlier
        return await asyncio.to_thread(audit, read, PIECES, CENTS) + self.told.wrong(numbers)

    async def _orders(self) -> set[str]:
        return {number for (number,) in await self.read("orders", "SELECT number FROM orders")}

    def processor_s(self) -> float | None:
        """Return the total CPU time used by all servers, or None on a system without /proc, such as macOS."""
        ticks = 0
        for server in self.servers.values():
            try:
                status = Path(f"/proc/{server.pid}/stat").read_text()
            except FileNotFoundError:
                return None
            fields = status.rpartition(")")[2].split()
            ticks += int(fields[11]) + int(fields[12])
        return ticks / os.sysconf("SC_CLK_TCK")

    def syncs(self) -> int | None:
        """Return the number of SQLite syncs so far, one per commit. Return None for other databases."""
        if not self._is_file or self.broker is None:
            return None
        return sum(map(_commits_of, self._places.values()))


def _commits_of(place: str) -> int:
    return commits(Path(f"{place}-wal").read_bytes())


def commits(log: bytes) -> int:
    """Count the commits in a write-ahead log, ignoring stale frames from before the last checkpoint."""
    page_bytes, salt = int.from_bytes(log[8:12], "big"), log[16:24]
    places = range(32, len(log), _FRAME.size + page_bytes)
    frames = (_FRAME.unpack_from(log, place) for place in places)
    return sum(size > 0 for _, size, its in frames if its == salt)
