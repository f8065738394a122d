"""SQLite support, using one connection in a dedicated thread."""

import asyncio
import sqlite3
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from examples.transactions.database.interface import Held, Tables, Value

Connect = Callable[[str | Path], sqlite3.Connection]
"""A function that opens an SQLite file in autocommit mode."""
SETTINGS = ("journal_mode = WAL", "synchronous = FULL", "foreign_keys = ON")
"""SQLite pragmas. With ``synchronous = NORMAL``, a power failure could lose the latest commits."""
_KEY = """SELECT group_concat('"' || name || '"') FROM pragma_table_info(?) WHERE pk"""


class SqliteDatabase:
    """An SQLite database whose commits survive a power failure.

    It uses one connection, because SQLite allows only one writer. A held transaction therefore blocks all others.

    Args:
        path: the path of the database file.
        schema: statements that create tables, each with ``IF NOT EXISTS``.
        connect: a custom function to open the file, for example on a simulated disk.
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

    async def transact[T](self, work: Callable[[Tables], T]) -> T:
        """See `Database.transact`."""
        await self._lock.acquire()
        return await self.call(lambda: self._transact(work))

    async def hold(self) -> Held:
        """See `Database.hold`."""
        await self._lock.acquire()
        try:
            connection = await self.call(self._begin, unlocks=False)
        except BaseException:
            self._start(self._undo, unlocks=True)  # runs after `_begin` in the same thread
            raise
        return _SqliteHeld(self, connection)

    async def close(self) -> None:
        """See `Database.close`."""
        await self._lock.acquire()
        await self.call(self._close)
        self._thread.shutdown(wait=False)

    async def call[T](self, function: Callable[[], T], *, unlocks: bool = True) -> T:
        """Call a function in the thread. The caller must hold the lock, which is released afterwards if `unlocks`."""
        running = self._start(function, unlocks=unlocks)
        await asyncio.wait([running])  # cancelling the caller does not cancel it
        return running.result()

    def _start[T](self, function: Callable[[], T], *, unlocks: bool) -> asyncio.Future[T]:
        def end(call: asyncio.Future[T]) -> None:
            if unlocks:
                self._lock.release()
            if not call.cancelled():
                call.exception()  # mark the exception as retrieved in case the caller was cancelled

        call = asyncio.get_running_loop().run_in_executor(self._thread, function)
        call.add_done_callback(end)
        return call

    # The following methods run in the thread.

    def _transact[T](self, work: Callable[[Tables], T]) -> T:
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
        self._connection.execute("BEGIN IMMEDIATE")  # acquiring the lock later could fail mid-transaction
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

    async def run[T](self, work: Callable[[Tables], T]) -> T:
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
        cursor = self._execute(statement, values)
        cursor.fetchall()  # a statement with RETURNING is only complete once its rows are read
        if cursor.rowcount < 0 and statement.lstrip()[:4].upper() == "WITH":  # sqlite3 does not count these
            return int(self.rows("SELECT changes()")[0][0])
        return cursor.rowcount

    def rows(self, query: str, *values: Value) -> list[tuple[Any, ...]]:
        return self._execute(query, values).fetchall()

    def add(self, table: str, **columns: Value) -> bool:
        names, places = ", ".join(columns), ", ".join("?" * len(columns))
        statement = f"INSERT INTO {table} ({names}) VALUES ({places}) ON CONFLICT"
        added = self.run(f"{statement} DO NOTHING", *columns.values())
        if not added and (key := self.rows(_KEY, table.rpartition(".")[2].strip('"`[]'))[0][0]):
            added = self.run(f"{statement} ({key}) DO NOTHING", *columns.values())
        return added == 1

    def _execute(self, statement: str, values: Sequence[Value]) -> sqlite3.Cursor:
        if not self._connection.in_transaction:  # the statement would be committed on its own
            raise RuntimeError("SQLite rolled back the transaction after an error: do not catch such errors")
        return self._connection.execute(statement, values)
