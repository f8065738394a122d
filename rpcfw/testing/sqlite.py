"""SQLite databases on a simulated disk, for programs that use the standard library's `sqlite3`.

`connect` returns a connection like ``sqlite3.connect(name, isolation_level=None)``, with the methods that most programs
need, so that the same code runs in production and in simulations. With apsw use `DiskVFS`.
"""

from __future__ import annotations

import contextlib
import functools
import re
import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import TracebackType
from typing import Any, TypeAlias

from rpcfw.testing._disk.disk import Disk
from rpcfw.testing._disk.sqlite_vfs import DiskVFS, apsw

__all__ = ["Connection", "Cursor", "DiskVFS", "connect"]

Parameters: TypeAlias = Sequence[Any] | Mapping[str, Any]

_CHANGES = re.compile(r"\s*(insert|update|delete|replace)\b", re.IGNORECASE)
_ERRORS: dict[int, type[sqlite3.Error]] = {
    apsw.SQLITE_CONSTRAINT: sqlite3.IntegrityError,
    apsw.SQLITE_MISMATCH: sqlite3.IntegrityError,
    apsw.SQLITE_TOOBIG: sqlite3.DataError,
    apsw.SQLITE_MISUSE: sqlite3.InterfaceError,
    apsw.SQLITE_CORRUPT: sqlite3.DatabaseError,
    apsw.SQLITE_NOTADB: sqlite3.DatabaseError,
}
"""From result codes of SQLite to the errors of `sqlite3`; all others are an OperationalError."""


def connect(disk: Disk, name: str) -> Connection:
    """Open a database on a disk, such as ``connect(host.disk, "orders.db")``; a missing one is created.

    As with ``isolation_level=None`` there are no implicit transactions: use ``BEGIN IMMEDIATE``.
    """
    return Connection(disk, name)


class Connection:
    """A connection with these methods of `sqlite3.Connection`, and its errors.

    Attributes:
        apsw: the underlying connection, for other features of SQLite.
    """

    def __init__(self, disk: Disk, name: str) -> None:
        self._vfs = DiskVFS(disk)
        with _errors_of_sqlite3():
            self.apsw = apsw.Connection(name, vfs=self._vfs.name)

    def execute(self, sql: str, parameters: Parameters = (), /) -> Cursor:
        """Run one statement."""
        return self.cursor().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Iterable[Parameters], /) -> Cursor:
        """Run one statement with each of these parameters."""
        return self.cursor().executemany(sql, parameters)

    def executescript(self, sql: str, /) -> Cursor:
        """Run several statements, after a COMMIT if a transaction is open."""
        self.commit()
        cursor = self.execute(sql)
        cursor.fetchall()
        return cursor

    def cursor(self) -> Cursor:
        """A new cursor."""
        if not self._vfs.has_power():
            raise sqlite3.OperationalError(
                "the disk lost power since this database was opened; open it again"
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
        """Close it, and roll back an open transaction."""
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
        """Number of rows that were changed since it was opened."""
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
    """The rows of a statement, as tuples.

    Attributes:
        rowcount: number of rows that an INSERT, UPDATE, DELETE or REPLACE has changed; -1 for other statements.
        lastrowid: the id of the row that was inserted last on this connection.
    """

    def __init__(self, cursor: apsw.Cursor) -> None:
        self._cursor = cursor
        self.rowcount = -1
        self.lastrowid = 0

    def execute(self, sql: str, parameters: Parameters = (), /) -> Cursor:
        """Run one statement."""
        try:  # simulations spend much of their time here: no context manager
            self._cursor.execute(sql, parameters)
            connection = self._cursor.connection
            self.lastrowid = connection.last_insert_rowid()
            self.rowcount = connection.changes() if _counts_rows(sql) else -1
        except apsw.Error as error:
            raise _as_sqlite3(error) from error
        return self

    def executemany(self, sql: str, parameters: Iterable[Parameters], /) -> Cursor:
        """Run one statement with each of these parameters."""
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
        """The next row; None at the end."""
        return next(self, None)

    def fetchall(self) -> list[tuple[Any, ...]]:
        """All rows that are left."""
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
    """Whether `sqlite3` says how many rows a statement has changed."""
    return _CHANGES.match(sql) is not None


@contextlib.contextmanager
def _errors_of_sqlite3() -> Iterator[None]:
    """Convert errors to those of `sqlite3`."""
    try:
        yield
    except apsw.Error as error:
        raise _as_sqlite3(error) from error


def _as_sqlite3(error: apsw.Error) -> sqlite3.Error:
    """The error that `sqlite3` would raise."""
    code = getattr(error, "extendedresult", None)
    if code is None:  # an error of apsw itself: a closed connection, or missing parameters
        return sqlite3.ProgrammingError(str(error))
    told = _ERRORS.get(code & 0xFF, sqlite3.OperationalError)(str(error))
    told.sqlite_errorcode = code
    return told
