"""PostgreSQL support, using psycopg 3."""

import contextlib
import os
import re
import socket
import time
import zlib
from collections.abc import Callable, Sequence
from typing import Any

import psycopg
import psycopg.abc
from psycopg.adapt import Loader
from psycopg.conninfo import conninfo_to_dict

import rpcfw
from examples.transactions.database.interface import Tables, Value, Xid
from examples.transactions.database.placeholders import effect, with_percents
from examples.transactions.database.server import (
    FORMAT,
    LOCK_TIMEOUT_S,
    TIMEOUT_S,
    Again,
    CommitUnknown,
    Gone,
    LockTimeout,
)

SETTINGS = {
    "connect_timeout": int(TIMEOUT_S),
    "keepalives_idle": 5,
    "keepalives_interval": 2,
    "keepalives_count": 3,
    "application_name": "rpcfw transactions",
}
"""Default connection settings. The URL can override them."""
_PERMANENT_ERRORS = (
    "does not exist",
    "authentication failed",
    "no pg_hba.conf entry",
    "no password supplied",
)
"""Fragments of connection errors that retrying will not fix."""
_INDEX = re.compile(r"\s*CREATE\s+(?:UNIQUE\s+)?INDEX\s+IF\s+NOT\s+EXISTS\s+(\S+)", re.IGNORECASE)
_KEY = "SELECT quote_ident(conname) FROM pg_constraint WHERE conrelid = to_regclass(?) AND contype = 'p'"


class PostgresqlSession:
    """A connection to PostgreSQL. See `Session`.

    Args:
        url: a URL as accepted by psql: ``postgresql://user:password@host:5432/database``, or
            ``postgresql:///database?host=/run`` for a Unix socket directory.
    """

    dialect = "postgresql"

    def __init__(self, url: str) -> None:
        settings: dict[str, Any] = SETTINGS | conninfo_to_dict(url)
        self.server = (
            f"PostgreSQL at {settings.get('host', 'localhost')}, database {settings.get('dbname', '')!r}"
        )
        self.waiting_since: float | None = None
        self._has_changed = self.is_snapshot = False
        try:
            self._connection = psycopg.connect(**settings, autocommit=True)
        except psycopg.OperationalError as error:
            message = f"{self.server} cannot be reached: {_line(error)}"
            if any(text in message for text in _PERMANENT_ERRORS):
                message += "; correct the URL, or create the database or user"
                raise rpcfw.RpcError(rpcfw.Code.FAILED_PRECONDITION, message) from error
            raise Gone(message) from error
        self._connection.adapters.register_loader("numeric", _Number)
        try:
            self._ask(f"SET lock_timeout = '{LOCK_TIMEOUT_S:g}s'")
            [(schema,)] = self.rows("SELECT current_schema")
            self._format = FORMAT if schema in {"public", None} else zlib.crc32(schema.encode()) >> 1
        except BaseException:
            self.close()
            raise

    @property
    def is_open(self) -> bool:
        return not self._connection.closed

    def create(self, schema: Sequence[str]) -> None:
        self._ask("BEGIN")
        self._ask("SELECT pg_advisory_xact_lock(7266)")  # other processes may be creating the same tables
        for statement in schema:
            index = _INDEX.match(statement)  # even if the index exists, this would wait for prepared branches
            if not index or self.rows("SELECT to_regclass(?)", index[1]) == [(None,)]:
                self._ask(statement)
        self._ask("COMMIT")

    def begin(self, *, is_serializable: bool) -> None:
        self._has_changed = self.is_snapshot = False
        self._ask(f"BEGIN ISOLATION LEVEL {'SERIALIZABLE' if is_serializable else 'READ COMMITTED'}")

    def isolate(self) -> None:
        # A serializable transaction that stays open or prepared eventually makes unrelated transactions fail.
        self._ask("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        self.is_snapshot = True

    def commit(self) -> None:
        try:
            self._end("COMMIT")
        except Gone as error:
            if self._has_changed:
                raise CommitUnknown(self.server) from error
            raise

    def _end(self, statement: str) -> None:
        """Run a statement that ends a transaction. After an earlier error, PostgreSQL runs it as a ROLLBACK."""
        if self._ask(statement).statusmessage == "ROLLBACK":
            raise RuntimeError(
                f"{self.server} rolled back the transaction because one of its statements failed: "
                "do not catch such errors inside the transaction function"
            )

    def rollback(self) -> None:
        with contextlib.suppress(psycopg.Error, Again):
            if self._connection.info.transaction_status != psycopg.pq.TransactionStatus.IDLE:
                self._ask("ROLLBACK")

    def prepare[T](self, xid: Xid, work: Callable[[Tables], T]) -> T:
        self.begin(is_serializable=False)
        self.isolate()
        result = work(self)
        try:
            self._end(f"PREPARE TRANSACTION '{_name(xid, self._format)}'")
        except Gone as error:
            raise CommitUnknown(self.server, "PREPARE TRANSACTION") from error
        except psycopg.errors.ObjectNotInPrerequisiteState as error:
            message = (
                f"{self.server} has prepared transactions disabled: set max_prepared_transactions in postgresql.conf "
                "to the number of connections that the server allows, and restart it"
            )
            raise rpcfw.RpcError(rpcfw.Code.FAILED_PRECONDITION, message) from error
        except psycopg.errors.OutOfMemory as error:
            message = f"{self.server} has no room for a prepared transaction: raise max_prepared_transactions"
            raise rpcfw.RpcError(rpcfw.Code.RESOURCE_EXHAUSTED, message) from error
        return result

    def finish(self, xid: Xid, *, commit: bool) -> bool:
        for format in dict.fromkeys((self._format, FORMAT)):
            try:
                self._ask(f"{'COMMIT' if commit else 'ROLLBACK'} PREPARED '{_name(xid, format)}'")
            except psycopg.errors.UndefinedObject:
                continue
            except psycopg.errors.ObjectNotInPrerequisiteState as error:
                raise Again(f"{self.server}: {_line(error)}") from error  # another connection is finishing it
            return True
        return False

    def prepared(self) -> set[Xid]:
        found = self._ask("SELECT gid FROM pg_prepared_xacts WHERE database = current_database()").fetchall()
        parsed = [psycopg.Xid.from_string(name) for (name,) in found]
        return {Xid(one.gtrid, one.bqual or "") for one in parsed if one.format_id == self._format}

    def abort(self) -> None:
        with (
            contextlib.suppress(psycopg.Error, OSError),
            socket.socket(fileno=os.dup(self._connection.fileno())) as same,
        ):
            same.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._connection.close()

    def run(self, statement: str, *values: Value) -> int:
        self._has_changed = True
        return self._ask(statement, values).rowcount

    def rows(self, query: str, *values: Value) -> list[tuple[Any, ...]]:
        self._has_changed |= bool(effect(query))
        return self._ask(query, values).fetchall()

    def add(self, table: str, **columns: Value) -> bool:
        names, places = ", ".join(columns), ", ".join("?" * len(columns))
        statement = f"INSERT INTO {table} ({names}) VALUES ({places}) ON CONFLICT"
        # Concurrent duplicates may meet in any unique index, so the first attempt ignores all conflicts.
        added = self.run(f"{statement} DO NOTHING", *columns.values())
        if not added and (key := self.rows(_KEY, table)):
            added = self.run(f"{statement} ON CONSTRAINT {key[0][0]} DO NOTHING", *columns.values())
        return added == 1

    def _ask(self, statement: str, values: Sequence[Value] = ()) -> psycopg.Cursor[tuple[Any, ...]]:
        # Strings are sent without a type, so '1' and '0' suit both BOOLEAN and INTEGER columns.
        sent = [str(int(value)) if isinstance(value, bool) else value for value in values]
        self.waiting_since = time.monotonic()
        try:
            return self._connection.execute(with_percents(statement).encode(), sent)
        except psycopg.errors.LockNotAvailable as error:
            raise LockTimeout(self.server) from error
        except (psycopg.errors.SerializationFailure, psycopg.errors.DeadlockDetected) as error:
            raise Again(
                f"{self.server} has too many transactions competing for the same rows: {error}"
            ) from error
        except psycopg.Error as error:
            if self._connection.closed:
                raise Gone(
                    f"{self.server} disconnected or did not respond in time: {_line(error)}"
                ) from error
            raise
        finally:
            self.waiting_since = None


def _name(xid: Xid, format: int) -> str:
    """Encode an Xid in the JDBC driver's format, which needs no quoting."""
    return str(psycopg.Xid.from_parts(format, xid.gid, xid.branch))


def _line(error: psycopg.Error) -> str:
    return " ".join(str(error).split())


class _Number(Loader):
    """Loads NUMERIC values so that sums of integers remain integers."""

    def load(self, data: psycopg.abc.Buffer) -> int | float:
        text = bytes(data).decode()
        return int(text) if text.lstrip("-").isdigit() else float(text)
