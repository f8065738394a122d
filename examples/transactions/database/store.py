"""A store for `rpcfw.transactions` on top of `Database`. It shows how to use another driver than SQLAlchemy.

The session of a step is a `Held` transaction, which the step must not commit or roll back.
"""

import contextlib
import functools
import re
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any, Literal

from sqlalchemy.engine import make_url
from sqlalchemy.schema import CreateColumn, CreateIndex, CreateTable

from examples.transactions.database.interface import Database, Held, Tables
from examples.transactions.database.server import Again, CommitUnknown
from rpcfw import transactions as tx
from rpcfw.transactions.sqlalchemy import metadata

Values = Mapping[str, Any]
Dialect = Literal["sqlite", "postgresql", "mysql"]
_DIALECTS: dict[str, Dialect] = {
    "postgres": "postgresql", "postgresql": "postgresql", "mysql": "mysql", "mariadb": "mysql"
}  # fmt: skip
_COLUMNS = (
    "SELECT 1 FROM information_schema.columns WHERE table_name = 'rpcfw_outbox' AND column_name = 'layouts'"
)
_LAYOUTS_COLUMN = {
    "sqlite": "SELECT 1 FROM pragma_table_info('rpcfw_outbox') WHERE name = 'layouts'",
    "postgresql": f"{_COLUMNS} AND table_schema = current_schema()",
    "mysql": f"{_COLUMNS} AND table_schema = database()",
}
_PARAMETER = re.compile(r":(\w+)")


@functools.cache
def schema(kind: str) -> list[str]:
    """Return the statements that create the library's tables. `kind` is the scheme of a URL, or "" for SQLite."""
    dialect = make_url(f"{_DIALECTS.get(kind, 'sqlite')}://").get_dialect()()
    tables = metadata.tables.values()
    parts: list[CreateTable | CreateIndex] = [
        *(CreateTable(table, if_not_exists=True) for table in tables),
        *(CreateIndex(index, if_not_exists=True) for table in tables for index in table.indexes),
    ]
    return [str(part.compile(dialect=dialect)) for part in parts]


class DatabaseStore:
    """A `tx.Store` in a database that contains the tables of `schema`."""

    dialect: Dialect = "sqlite"

    def __init__(self, database: Database) -> None:
        self._database = database

    @contextlib.asynccontextmanager
    async def transaction(self) -> AsyncIterator[tx.Connection]:
        """See `tx.Store`."""
        held = await self._database.hold()
        try:
            yield _Connection(held)
        except BaseException:
            await held.rollback()
            raise
        await held.commit()

    async def join(self, session: Held) -> tx.Connection:
        """See `tx.Store`."""
        return _Connection(session)

    def is_transient(self, error: Exception) -> bool:
        """See `tx.Store`."""
        return isinstance(error, CommitUnknown) or isinstance(error.__cause__, Again)

    async def open(self) -> None:
        """Detect the dialect, and migrate an outbox that lacks the column `layouts`."""
        kind = await self._database.transact(lambda tables: getattr(tables, "dialect", ""))
        self.dialect = _DIALECTS.get(kind, "sqlite")
        await self._database.transact(self._migrate)

    def _migrate(self, tables: Tables) -> None:
        if not tables.rows(_LAYOUTS_COLUMN[self.dialect]):
            dialect = make_url(f"{self.dialect}://").get_dialect()()
            column = CreateColumn(metadata.tables["rpcfw_outbox"].c.layouts).compile(dialect=dialect)
            tables.run(f"ALTER TABLE rpcfw_outbox ADD COLUMN {column}")

    async def close(self) -> None:
        """Leave the database open, because it belongs to the caller."""


class _Connection:
    def __init__(self, session: Held) -> None:
        self.session = session

    async def execute(self, statement: str, values: Values | list[Values]) -> int:
        bound = [_bind(statement, each) for each in (values if isinstance(values, list) else [values])]
        return await self.session.run(lambda tables: sum(tables.run(*each) for each in bound))

    async def fetch(self, query: str, values: Values) -> Sequence[Sequence[Any]]:
        return await self.session.run(lambda tables: tables.rows(*_bind(query, values)))


def _bind(statement: str, values: Values) -> list[Any]:
    """Return a statement with `?` placeholders, followed by its values."""
    return [_PARAMETER.sub("?", statement), *(values[name] for name in _PARAMETER.findall(statement))]
