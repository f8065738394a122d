"""Checks that a session of the application can hold a message: it rolls back, and it reaches the store's tables."""

import contextlib
import os
from typing import NamedTuple
from urllib.parse import urlsplit
from urllib.request import url2pathname

from sqlalchemy import URL, Connection, Engine, text
from sqlalchemy.exc import DBAPIError

_NAME_QUERIES = {
    "postgresql": "SELECT current_database()",
    "mysql": "SELECT DATABASE()",
    "mariadb": "SELECT DATABASE()",
}


def check_rolls_back(connection: Connection, prefix: str | None) -> None:
    """Raise ValueError if a connection commits each statement. `prefix` qualifies the library's tables."""
    pooled = connection.connection
    assert pooled.dbapi_connection is not None
    rolls_back = not connection.dialect.detect_autocommit_setting(pooled.dbapi_connection)
    if connection.dialect.name == "sqlite":
        driver = pooled.driver_connection
        assert driver is not None
        # SQLAlchemy misses the `autocommit` of sqlite3, so test each connection once. The driver only begins
        # a transaction before a write, so run one that has no effect.
        if rolls_back and not (driver.in_transaction or pooled.info.get("rpcfw_begins")):
            connection.execute(text(f"DELETE FROM {prefix or ''}rpcfw_outbox_keys WHERE 0"))
            rolls_back = pooled.info["rpcfw_begins"] = driver.in_transaction
        # An engine may turn on autocommit, and emit BEGIN itself.
        rolls_back = rolls_back or driver.in_transaction
    if not rolls_back:
        raise ValueError(
            "the session commits each statement, so a rollback would not discard the record of a message; "
            "use an engine without AUTOCOMMIT, and without the driver's own autocommit option"
        )


def address_of(url: URL) -> URL:
    """Return a URL without its driver and credentials. Different addresses can still lead to one database."""
    return url._replace(drivername=url.get_backend_name(), username=None, password=None)


class Database(NamedTuple):
    """The database that a connection really reaches.

    Attributes:
        name: Its name or path.
        id: The random ID in its tables, which distinguishes servers, or None before the application's first start.
        is_readable: Whether the connection could look for the ID. A role that only sends messages may be unable to.
    """

    name: str
    id: str | None = None
    is_readable: bool = False

    def differs_from(self, other: Database, dialect: str) -> bool:
        """Return whether a session on one database is known not to reach the tables of the other."""
        if self.is_readable and other.is_readable and self.id != other.id:
            return True
        if dialect == "sqlite":
            return os.path.realpath(self.name) != os.path.realpath(other.name)
        return dialect != "mysql" and self.name != other.name  # a MariaDB session reaches its whole server


def database_of(connection: Connection, prefix: str | None) -> Database:
    """Ask a connection for its database. `prefix` qualifies the library's tables."""
    name = name_of(connection)
    if connection.dialect.name != "sqlite":
        query = f"SELECT application FROM {prefix or ''}rpcfw_instances WHERE id = 'database'"
        with contextlib.suppress(DBAPIError), connection.begin_nested():
            return Database(name, connection.scalar(text(query)), is_readable=True)
    return Database(name)


def name_of(connection: Connection) -> str:
    """Ask a connection for the name or the path of its database."""
    if connection.dialect.name == "sqlite":
        return str(connection.exec_driver_sql("PRAGMA database_list").all()[0].file)
    return str(connection.scalar(text(_NAME_QUERIES[connection.dialect.name])))


def name_in_url(engine: Engine) -> str:
    """Return the name or the path of an engine's database without connecting. A `creator` may open another."""
    if engine.dialect.name != "sqlite":
        return engine.url.database or ""
    [path], options = engine.dialect.create_connect_args(engine.url)
    return os.path.abspath(url2pathname(urlsplit(path).path) if options.get("uri") else path)
