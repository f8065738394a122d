"""SQLite databases on a simulated disk, for programs that use the standard library's `sqlite3`.

`connect` returns a connection like ``sqlite3.connect(name, isolation_level=None)``, with the methods that most programs
need, so that the same code runs in production and in simulations. If your program uses apsw, use `DiskVFS` instead.
"""

import contextlib
import functools
import re
import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import TracebackType
from typing import Any

from rpcfw.testing._disk.disk import Disk
from rpcfw.testing._disk.sqlite_vfs import DiskVFS, apsw

__all__ = ["Connection", "Cursor", "DiskVFS", "connect"]

type Parameters = Sequence[Any] | Mapping[str, Any]

_CHANGES = re.compile(r"\s*(insert|update|delete|replace)\b", re.IGNORECASE)
_ERRORS: dict[int, type[sqlite3.Error]] = {
    apsw.SQLITE_CONSTRAINT: sqlite3.IntegrityError,
    apsw.SQLITE_MISMATCH: sqlite3.IntegrityError,
    apsw.SQLITE_TOOBIG: sqlite3.DataError,
    apsw.SQLITE_MISUSE: sqlite3.InterfaceError,
    apsw.SQLITE_CORRUPT: sqlite3.DatabaseError,
    apsw.SQLITE_NOTADB: sqlite3.DatabaseError,
}
"""Maps SQLite result codes to `sqlite3` exceptions. All other codes raise `OperationalError`."""


def connect(disk: Disk, name: str) -> Connection:
    """Open an SQLite database on a simulated disk, creating it if necessary.

    As with `sqlite3.connect(..., isolation_level=None)`, there are no implicit transactions. Use `BEGIN IMMEDIATE`.

    Example:
        ```python
        database = connect(host.disk, "orders.db")
        database.execute("CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY)")
        ```
    """
    return Connection(disk, name)


class Connection:
    """A database connection with the common methods and the exceptions of `sqlite3.Connection`.

    Attributes:
        apsw: the underlying apsw connection, for other SQLite features.
    """

    def __init__(self, disk: Disk, name: str) -> None:
        self._vfs = DiskVFS(disk)
        with _errors_of_sqlite3():
            self.apsw = apsw.Connection(name, vfs=self._vfs.name)

    def execute(self, sql: str, parameters: Parameters = (), /) -> Cursor:
        """Execute one statement and return a cursor."""
        return self.cursor().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Iterable[Parameters], /) -> Cursor:
        """Execute one statement once for each set of parameters."""
        return self.cursor().executemany(sql, parameters)

    def executescript(self, sql: str, /) -> Cursor:
        """Commit any open transaction, then execute several statements."""
        self.commit()
        cursor = self.execute(sql)
        # apsw pauses at a statement that returns rows, and only runs the remaining ones once those rows are read.
        cursor.fetchall()
        return cursor

    def cursor(self) -> Cursor:
        """Return a new cursor."""
        if not self._vfs.has_power():
            raise sqlite3.OperationalError(
                "the simulated disk lost power after this database was opened; reopen the database"
            )
        try:
            return Cursor(self.apsw.cursor())
        except apsw.Error as error:
            raise _as_sqlite3(error) from error

    def commit(self) -> None:
        """Commit the open transaction, if there is one."""
        if self.in_transaction:
            self.execute("COMMIT")

    def rollback(self) -> None:
        """Roll back the open transaction, if there is one."""
        if self.in_transaction:
            self.execute("ROLLBACK")

    def close(self) -> None:
        """Close the connection, rolling back any open transaction."""
        with _errors_of_sqlite3():
            self.apsw.close()

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction is open."""
        try:
            return self.apsw.in_transaction
        except apsw.Error as error:
            raise _as_sqlite3(error) from error

    @property
    def total_changes(self) -> int:
        """The number of rows changed since the connection was opened."""
        with _errors_of_sqlite3():
            return self.apsw.total_changes()

    def __enter__(self) -> Connection:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if kind is None:
            self.commit()
        else:
            self.rollback()


class Cursor:
    """A database cursor that returns rows as tuples, like `sqlite3.Cursor`.

    Attributes:
        rowcount: the number of rows changed by an INSERT, UPDATE, DELETE or REPLACE, or -1 for other statements.
        lastrowid: the ID of the last row inserted on this connection.
    """

    def __init__(self, cursor: apsw.Cursor) -> None:
        self._cursor = cursor
        self.rowcount = -1
        self.lastrowid = 0

    def execute(self, sql: str, parameters: Parameters = (), /) -> Cursor:
        """Run one statement."""
        try:  # this is a hot path, so avoid the context manager
            self._cursor.execute(sql, parameters)
            connection = self._cursor.connection
            self.lastrowid = connection.last_insert_rowid()
            self.rowcount = connection.changes() if _counts_rows(sql) else -1
        except apsw.Error as error:
            raise _as_sqlite3(error) from error
        return self

    def executemany(self, sql: str, parameters: Iterable[Parameters], /) -> Cursor:
        """Execute one statement once for each set of parameters."""
        connection = self._cursor.connection
        changed = 0
        with _errors_of_sqlite3():
            for each in parameters:
                self._cursor.execute(sql, each)
                changed += connection.changes()
            self.lastrowid = connection.last_insert_rowid()
        self.rowcount = changed if _counts_rows(sql) else -1
        return self

    def fetchone(self) -> tuple[Any, ...] | None:
        """Return the next row, or None if there are no more."""
        return next(self, None)

    def fetchall(self) -> list[tuple[Any, ...]]:
        """Return all remaining rows."""
        try:
            return self._cursor.fetchall()
        except apsw.Error as error:
            raise _as_sqlite3(error) from error

    def close(self) -> None:
        """Close the cursor."""
        with _errors_of_sqlite3():
            self._cursor.close()

    def __iter__(self) -> Cursor:
        return self

    def __next__(self) -> tuple[Any, ...]:
        with _errors_of_sqlite3():
            row: tuple[Any, ...] = next(self._cursor)
            return row


@functools.lru_cache(maxsize=1024)
def _counts_rows(sql: str) -> bool:
    """Return whether `sqlite3` reports a row count for this statement."""
    return _CHANGES.match(sql) is not None


@contextlib.contextmanager
def _errors_of_sqlite3() -> Iterator[None]:
    """Convert apsw exceptions raised in the block to their `sqlite3` equivalents."""
    try:
        yield
    except apsw.Error as error:
        raise _as_sqlite3(error) from error


def _as_sqlite3(error: apsw.Error) -> sqlite3.Error:
    """Return the exception that `sqlite3` would raise for an apsw error."""
    code = getattr(error, "extendedresult", None)
    if code is None:  # an error of apsw itself: a closed connection, or missing parameters
        return sqlite3.ProgrammingError(str(error))
    # The low byte of an extended result code is the primary code.
    converted = _ERRORS.get(code & 0xFF, sqlite3.OperationalError)(str(error))
    converted.sqlite_errorcode = code
    return converted
