"""SQLite: a file, with one connection in a thread."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

from examples.transactions.database.interface import Held, Tables, Value

T = TypeVar("T")
Connect = Callable[[str | Path], sqlite3.Connection]
"""Opens a file of SQLite, on a connection that begins no transactions by itself."""
SETTINGS = ("journal_mode = WAL", "synchronous = FULL")
"""Of SQLite. With ``synchronous = NORMAL`` the last commits may be lost with the power."""


class SqliteDatabase:
    """A file of SQLite that keeps what was committed even if the machine loses its power.

    It has one connection, as SQLite has one writer at a time. So a transaction that is held keeps all others waiting.

    Args:
        path: of the file.
        schema: statements that create tables, each with ``IF NOT EXISTS``.
        connect: opens the path where it is on no disk of this machine, but on a simulated one.
    """

    def __init__(
        self,
        path: str | Path,
        schema: Sequence[str] = (),
        connect: Connect | None = None,
    ) -> None:
        self._path = path
        self._open = connect or _open
        self._schema = schema
        self._thread = ThreadPoolExecutor(1, thread_name_prefix=f"sqlite {Path(path).name}")
        self._lock = asyncio.Lock()
        self._connection: sqlite3.Connection | None = None

    async def transact(self, work: Callable[[Tables], T]) -> T:
        """See `Database.transact`."""
        await self._lock.acquire()
        return await self.call(lambda: self._transact(work))

    async def hold(self) -> Held:
        """See `Database.hold`."""
        await self._lock.acquire()
        try:
            connection = await self.call(self._begin, unlocks=False)
        except BaseException:
            self._start(self._undo, unlocks=True)  # after the one above
            raise
        return _SqliteHeld(self, connection)

    async def close(self) -> None:
        """See `Database.close`."""
        await self._lock.acquire()
        await self.call(self._close)
        self._thread.shutdown(wait=False)

    async def call(self, function: Callable[[], T], *, unlocks: bool = True) -> T:
        """Call a function in the thread, for the owner of the lock, which is free when the function has ended."""
        return await asyncio.shield(self._start(function, unlocks=unlocks))

    def _start(self, function: Callable[[], T], *, unlocks: bool) -> asyncio.Future[T]:
        def end(call: asyncio.Future[T]) -> None:
            if unlocks:
                self._lock.release()
            if not call.cancelled():
                call.exception()  # the caller may have left

        call = asyncio.get_running_loop().run_in_executor(self._thread, function)
        call.add_done_callback(end)
        return call

    # in the thread

    def _transact(self, work: Callable[[Tables], T]) -> T:
        connection = self._begin()
        try:
            result = work(_SqliteTables(connection))
            connection.execute("COMMIT")
        finally:
            _rollback(connection)
        return result

    def _begin(self) -> sqlite3.Connection:
        if self._connection is None:
            self._connection = self._connect()
        self._connection.execute("BEGIN IMMEDIATE")  # a lock taken later may fail in the middle
        return self._connection

    def _undo(self) -> None:
        if self._connection is not None:
            _rollback(self._connection)

    def _connect(self) -> sqlite3.Connection:
        connection = self._open(self._path)
        try:
            for setting in SETTINGS:
                connection.execute(f"PRAGMA {setting}").fetchall()
            connection.execute("BEGIN IMMEDIATE")  # one sync for all tables
            for statement in self._schema:
                connection.execute(statement)
            connection.execute("COMMIT")
        except BaseException:
            connection.close()
            raise
        return connection

    def _close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None


def _open(path: str | Path) -> sqlite3.Connection:
    return sqlite3.connect(path, timeout=5.0, isolation_level=None, check_same_thread=False)


class _SqliteHeld:
    def __init__(self, database: SqliteDatabase, connection: sqlite3.Connection) -> None:
        self._database = database
        self._connection = connection

    async def run(self, work: Callable[[Tables], T]) -> T:
        return await self._database.call(lambda: work(_SqliteTables(self._connection)), unlocks=False)

    async def commit(self) -> None:
        await self._database.call(lambda: _commit(self._connection))

    async def rollback(self) -> None:
        await self._database.call(lambda: _rollback(self._connection))


def _commit(connection: sqlite3.Connection) -> None:
    try:
        connection.execute("COMMIT")
    finally:
        _rollback(connection)


def _rollback(connection: sqlite3.Connection) -> None:
    if connection.in_transaction:
        connection.execute("ROLLBACK")


class _SqliteTables:
    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection

    def run(self, statement: str, *values: Value) -> int:
        return self._connection.execute(statement, values).rowcount

    def rows(self, query: str, *values: Value) -> list[tuple[Any, ...]]:
        return self._connection.execute(query, values).fetchall()

    def add(self, table: str, **columns: Value) -> bool:
        names, places = ", ".join(columns), ", ".join("?" * len(columns))
        statement = f"INSERT INTO {table} ({names}) VALUES ({places}) ON CONFLICT DO NOTHING"
        return self.run(statement, *columns.values()) == 1
