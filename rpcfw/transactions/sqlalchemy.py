"""A store for SQLAlchemy 2 on SQLite, PostgreSQL and MariaDB, and the definitions of the library's tables."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Sequence
from typing import Any, Literal

from sqlalchemy import (
    BigInteger,
    Column,
    Index,
    Integer,
    LargeBinary,
    MetaData,
    String,
    Table,
    Text,
    event,
    text,
)
from sqlalchemy.dialects import mysql
from sqlalchemy.engine import make_url
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import (
    AsyncConnection,
    AsyncEngine,
    AsyncSession,
    async_sessionmaker,
    create_async_engine,
)
from sqlalchemy.orm import Session

from rpcfw.transactions._store import MAX_NAME_CHARS, Connection, Values

__all__ = ["SqlAlchemyStore", "metadata"]

_NAME = String(MAX_NAME_CHARS).with_variant(
    String(MAX_NAME_CHARS, collation="utf8mb4_bin"), "mysql", "mariadb"
)
_TEXT = Text().with_variant(mysql.LONGTEXT(charset="utf8mb4"), "mysql", "mariadb")
_BYTES = LargeBinary().with_variant(mysql.LONGBLOB(), "mysql", "mariadb")


def _columns(**types: Any) -> list[Column[Any]]:
    return [Column(name, kind, nullable=False) for name, kind in types.items()]


metadata = MetaData()
"""The library's tables. Add this to `target_metadata` in Alembic."""
# Times are Unix timestamps in milliseconds. A row is pruned after `delete_at`, which is NULL while it is needed.
Table(
    "rpcfw_instances",
    metadata,
    Column("id", _NAME, primary_key=True),
    *_columns(application=_NAME, expires_at=BigInteger),
)
Table(
    "rpcfw_transactions",
    metadata,
    Column("id", _NAME, primary_key=True),
    Column("application", _NAME, primary_key=True),
    *_columns(format=Integer, instance=_NAME, state=_TEXT, error=_TEXT, started_at=BigInteger),
    Column("request", _TEXT),
    Column("delete_at", BigInteger, index=True),
)
Table(
    "rpcfw_steps",
    metadata,
    Column("id", _NAME, primary_key=True),
    *_columns(format=Integer, transaction_id=_NAME, state=_NAME, busy_until=BigInteger),
    *(Column(name, _BYTES) for name in ("arguments", "result", "metadata")),
    Column("delete_at", BigInteger, index=True),
)
Table(
    "rpcfw_outbox",
    metadata,
    Column("number", BigInteger().with_variant(Integer(), "sqlite"), primary_key=True),
    *_columns(id=_NAME, application=_NAME, format=Integer, topic=_NAME, message_key=_NAME, body=_BYTES),
    *_columns(sent_at=BigInteger, due_at=BigInteger, error=_TEXT),
    Index("ix_rpcfw_outbox_message_key", "message_key", "due_at"),
)
Table(
    "rpcfw_outbox_keys",
    metadata,
    Column("id", _NAME, primary_key=True),
    Column("delete_at", BigInteger, index=True),
)

_DRIVERS = {
    "sqlite": "sqlite+aiosqlite",
    "postgres": "postgresql+psycopg",
    "postgresql": "postgresql+psycopg",
    "mysql": "mysql+asyncmy",
    "mariadb": "mysql+asyncmy",
}
_DIALECTS: dict[str, Literal["sqlite", "postgresql", "mysql"]] = {
    "sqlite": "sqlite", "postgresql": "postgresql", "mysql": "mysql", "mariadb": "mysql"
}  # fmt: skip
_TRANSIENT: dict[str, set[object]] = {
    "postgresql": {"40001", "40P01"},  # serialization failure, deadlock
    "mysql": {1020, 1205, 1213},  # row changed since it was read, lock wait timeout, deadlock
    "sqlite": {5, 261, 517},  # SQLITE_BUSY and its extended codes
}
_LOCK_TIMEOUT_S = 30.0
_statement = functools.lru_cache(maxsize=256)(text)


class SqlAlchemyStore:
    """A store whose sessions are SQLAlchemy `AsyncSession` objects.

    Args:
        database: A URL, or your own `AsyncEngine` or `async_sessionmaker`. The store only closes an engine that it
            created from a URL.
        create_tables: Whether to create the library's tables at startup. Disable this if you use migrations.

    Attributes:
        engine: The engine.

    Example:
        ```python
        store = SqlAlchemyStore("postgresql://localhost/shop")
        ```
    """

    def __init__(
        self, database: str | AsyncEngine | async_sessionmaker[Any], *, create_tables: bool = True
    ) -> None:
        self._owns_engine, self._create_tables = isinstance(database, str), create_tables
        source = _create_engine(database) if isinstance(database, str) else database
        engine = source.kw.get("bind") if isinstance(source, async_sessionmaker) else source
        if not isinstance(engine, AsyncEngine):
            raise TypeError(
                f"database must be a URL, an AsyncEngine, or an async_sessionmaker with one, got {database!r}"
            )
        if engine.dialect.name not in _DIALECTS:
            raise ValueError(f"{engine.dialect.name} is not supported; use SQLite, PostgreSQL or MariaDB")
        self.engine = engine
        self.dialect: Literal["sqlite", "postgresql", "mysql"] = _DIALECTS[engine.dialect.name]
        if self.dialect == "sqlite" and (not engine.url.database or ":memory:" in engine.url.database):
            raise ValueError(
                "an in-memory database cannot be recovered; use a file, such as sqlite:///shop.db"
            )
        self._sessions = source if isinstance(source, async_sessionmaker) else async_sessionmaker(engine)
        if (
            self._sessions.kw.get("binds")
            or type(self._sessions().sync_session).get_bind is not Session.get_bind
        ):
            raise ValueError(
                "a step can only use one connection; pass sessions without `binds` or `get_bind`"
            )
        # SQLite has one writer, and its busy handler is not fair.
        self._turn = asyncio.Lock() if self.dialect == "sqlite" else None

    @contextlib.asynccontextmanager
    async def transaction(self) -> AsyncIterator[Connection]:
        """Begin a transaction that commits when the block ends, or rolls back if it raises."""
        async with self._take_turn(), self.engine.connect() as connection, connection.begin() as transaction:
            current = _Connection(connection, self._sessions)
            try:
                yield current
                if transaction.is_active:
                    await current.commit()
                if not transaction.is_active:
                    raise RuntimeError(
                        "the method ended its own transaction; raise an error instead of rolling back, or use "
                        "`async with session.begin_nested()` for statements that may fail"
                    )
            finally:
                await current.close()

    async def join(self, session: Any) -> Connection:
        """Return the transaction of an `AsyncSession`."""
        if not isinstance(session, AsyncSession):
            raise TypeError(f"expected an AsyncSession, got {type(session).__name__}")
        return _Connection(await session.connection(), self._sessions)

    def is_transient(self, error: Exception) -> bool:
        """Return whether an error is a deadlock, a serialization failure or a lost connection."""
        if not isinstance(error, DBAPIError) or error.orig is None:
            return False
        cause = error.orig
        code = (
            getattr(cause, "sqlstate", None) if self.dialect == "postgresql" else next(iter(cause.args), None)
        )
        return (
            error.connection_invalidated
            or getattr(cause, "sqlite_errorcode", code) in _TRANSIENT[self.dialect]
        )

    async def open(self) -> None:
        """Create the tables that are missing, and check that transactions can roll back."""
        for remaining in reversed(range(5 if self._create_tables else 0)):
            try:
                async with self.engine.begin() as connection:
                    await connection.run_sync(metadata.create_all)
                break
            except DBAPIError:  # another worker may be creating them
                if not remaining:
                    raise
                await asyncio.sleep(0.1)
        probe = {"id": f"probe-{id(self)}"}
        async with self.engine.connect() as connection:
            await connection.execute(text("INSERT INTO rpcfw_outbox_keys VALUES (:id, 0)"), probe)
            await connection.rollback()
            if (
                await connection.execute(text("DELETE FROM rpcfw_outbox_keys WHERE id = :id"), probe)
            ).rowcount:
                raise ValueError("the database does not roll back; do not use AUTOCOMMIT or MyISAM tables")

    async def close(self) -> None:
        """Close the engine if the store created it."""
        if self._owns_engine:
            await self.engine.dispose()

    @contextlib.asynccontextmanager
    async def _take_turn(self) -> AsyncIterator[None]:
        if self._turn is None:
            yield
            return
        try:
            async with asyncio.timeout(_LOCK_TIMEOUT_S):
                await self._turn.acquire()
        except TimeoutError:
            raise TimeoutError(
                "SQLite allows one transaction at a time, and another one is still open; do not start a saga or a "
                "second transaction inside a transaction"
            ) from None
        try:
            yield
        finally:
            self._turn.release()


class _Connection:
    def __init__(self, connection: AsyncConnection, sessions: async_sessionmaker[Any]) -> None:
        self._connection, self._sessions = connection, sessions
        self._session: AsyncSession | None = None

    @property
    def session(self) -> AsyncSession:
        if self._session is None:  # its `commit` only flushes
            self._session = self._sessions(
                bind=self._connection, join_transaction_mode="rollback_only", expire_on_commit=False
            )
        assert self._session is not None
        return self._session

    async def execute(self, statement: str, values: Values | list[Values]) -> int:
        await self.flush()
        return (await self._connection.execute(_statement(statement), values)).rowcount

    async def fetch(self, query: str, values: Values) -> Sequence[Sequence[Any]]:
        return (await self._connection.execute(_statement(query), values)).all()

    async def flush(self) -> None:
        if self._session is not None:
            await self._session.flush()

    async def commit(self) -> None:
        if self._session is not None:  # this releases its savepoints and runs its event handlers
            await self._session.commit()

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()


def _create_engine(url: str) -> AsyncEngine:
    parsed = make_url(url)
    parsed = parsed.set(drivername=_DRIVERS.get(parsed.drivername, parsed.drivername))
    # SQLAlchemy's default also allows 15 connections, but keeps closing and reopening ten of them under load.
    pool = {} if parsed.get_backend_name() == "sqlite" else {"pool_size": 15, "max_overflow": 0}
    engine = create_async_engine(parsed, hide_parameters=True, pool_recycle=3600, **pool)
    if engine.dialect.name == "sqlite":

        @event.listens_for(engine.sync_engine, "connect")
        def configure(connection: Any, _: object) -> None:
            cursor = connection.cursor()
            for pragma in ("journal_mode = WAL", "synchronous = FULL", "foreign_keys = ON"):
                cursor.execute(f"PRAGMA {pragma}")

    return engine
