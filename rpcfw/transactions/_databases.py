"""Checks that a session of the application can hold a message: it rolls back, and it reaches the store's tables."""

from __future__ import annotations

import contextlib
import dataclasses
import os
from urllib.parse import urlsplit
from urllib.request import url2pathname

from sqlalchemy import URL, Connection, Engine, text
from sqlalchemy.exc import DBAPIError


def check_rolls_back(connection: Connection, prefix: str | None) -> None:
    """Raise ValueError if a connection commits each statement. `prefix` qualifies the library's tables."""
    pooled = connection.connection
    rolls_back = not connection.dialect.detect_autocommit_setting(pooled)
    if connection.dialect.name == "sqlite":
        # An engine may turn on autocommit and emit BEGIN itself, and SQLAlchemy does not see the `autocommit` of
        # Python 3.12. The driver only begins a transaction before a write, so run one that has no effect.
        driver = pooled.driver_connection
        assert driver is not None
        if rolls_back and not driver.in_transaction:
            connection.execute(text(f"DELETE FROM {prefix or ''}rpcfw_outbox_keys WHERE 0"))
        rolls_back = driver.in_transaction
    if not rolls_back:
        raise ValueError(
            "the session commits each statement, so a rollback would not discard the record of a message; "
            "use an engine without AUTOCOMMIT, and without the driver's own autocommit option"
        )


def address_of(url: URL) -> URL:
    """Return a URL without its driver and credentials. Different addresses can still lead to one database."""
    return url._replace(drivername=url.get_backend_name(), username=None, password=None)


@dataclasses.dataclass(frozen=True, slots=True)
class Database:
    """The database that a connection really reaches.

    Attributes:
        name: Its name or path. This is empty in MariaDB, where a session reaches all databases of its server.
        id: The random ID in its tables, which distinguishes servers. It is "" before the application's first start,
            and None if it cannot be read.
    """

    name: str
    id: str | None = None

    def differs_from(self, other: Database) -> bool:
        """Return whether two databases are known to be different."""
        has_ids = self.id is not None and other.id is not None
        return self.name != other.name or (has_ids and self.id != other.id)


def database_of(connection: Connection, prefix: str | None) -> Database:
    """Ask a connection for its database. `prefix` qualifies the library's tables."""
    if connection.dialect.name == "sqlite":
        _, _, path = connection.exec_driver_sql("PRAGMA database_list").all()[0]
        return Database(path and os.path.realpath(path))
    name = ""
    if connection.dialect.name == "postgresql":
        name = connection.execute(text("SELECT current_database()")).scalar_one()
    query = f"SELECT application FROM {prefix or ''}rpcfw_instances WHERE id = 'database'"
    # A role that only sends messages may not be allowed to read that table.
    with contextlib.suppress(DBAPIError), connection.begin_nested():
        return Database(name, connection.scalar(text(query)) or "")
    return Database(name)


def file_of(engine: Engine) -> str:
    """Return the file of a SQLite engine. A new connection could wait for the lock of the session that is checked."""
    [path], options = engine.dialect.create_connect_args(engine.url)
    return os.path.realpath(url2pathname(urlsplit(path).path) if options.get("uri") else path)
