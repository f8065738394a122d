"""A small common interface to databases, based on functions that run in a local transaction.

| Module | Purpose |
|---|---|
| `interface` | the protocols that schemes and services use |
| `sqlite` | SQLite files |
| `server` | connection pooling and reconnection for database servers |
| `postgresql`, `mariadb` | a single connection to each kind of server |
| `placeholders` | conversion of `?` placeholders, and detection of statements that write |
| `store` | the adapter for `rpcfw.transactions` |
"""

from collections.abc import Callable, Sequence
from pathlib import Path

from examples.transactions.database.interface import Database, Held, ResourceManager, Tables, Value, Xid
from examples.transactions.database.server import CommitUnknown, ServerDatabase
from examples.transactions.database.sqlite import Connect, SqliteDatabase

__all__ = [
    "CommitUnknown",
    "Connect",
    "Database",
    "Held",
    "ResourceManager",
    "ServerDatabase",
    "SqliteDatabase",
    "Tables",
    "Value",
    "Xid",
    "database_at",
    "seed",
]


def database_at(where: str | Path, schema: Sequence[str] = ()) -> Database:
    """Open the database at a ``postgresql://`` or ``mysql://`` URL, or in an SQLite file.

    Args:
        where: a URL or a file path. The database named in a URL must already exist.
        schema: statements that create tables, each with ``IF NOT EXISTS``.
    """
    kind, separator, _ = str(where).partition("://")
    if not separator:
        return SqliteDatabase(where, schema)
    if kind in {"postgresql", "postgres"}:
        from examples.transactions.database.postgresql import PostgresqlSession

        return ServerDatabase(lambda: PostgresqlSession(str(where)), schema)
    if kind in {"mysql", "mariadb"}:
        from examples.transactions.database.mariadb import MariadbSession

        return ServerDatabase(lambda: MariadbSession(str(where)), schema)
    raise ValueError(
        f"{kind}:// is not a supported database; use postgresql://, mysql://, or the path of a file"
    )


async def seed(database: Database, query: str, fill: Callable[[Tables], object]) -> None:
    """Call `fill` in a transaction unless `query` finds a row. The query does not wait for prepared XA branches."""
    held = await database.hold()
    try:
        if await held.run(lambda tables: tables.rows(query)):
            return
    finally:
        await held.rollback()
    await database.transact(fill)
