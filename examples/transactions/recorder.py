"""A `Tables` wrapper that records the rows a branch uses, with their values before and after each change.

It queries the rows before and after each statement, in the same local transaction. A statement is rejected if these
queries do not capture all its changes.
"""

import hashlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, NoReturn

from examples.transactions.catalog import QUERIES, WRITERS
from examples.transactions.database import Tables, Value
from examples.transactions.statements import Statement, Unsupported, read
from examples.transactions.undo import Row, RowChange, packed, quoted

MOST_LOCKS = 1000
"""Maximum number of locks per branch. Each row and each unique value needs one."""
LONGEST_NAME = 400
"""Maximum length of a lock name in characters. Longer names are truncated and end with a digest."""


class _Table(NamedTuple):
    """A table's columns, as a change without rows, and the columns of its constraints. See `catalog.Queries`."""

    shape: RowChange
    constraints: dict[tuple[object, str, bool], list[str]]

    def change(self, before: Row | None, after: Row | None = None) -> RowChange:
        return self.shape._replace(before=before, after=after)


class Recorder:
    """Records a branch's changes so that they can be undone.

    Attributes:
        changes: the changes in order.
        locks: the names of the required locks. They cover rows that were changed or read with ``FOR UPDATE``, and
            unique or referenced values that were added or removed.
        refused: the error that prevents a commit, in case the work caught it and continued.
    """

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._dialect = getattr(tables, "dialect", "sqlite")
        self._known: dict[str, _Table] = {}
        self.changes: list[RowChange] = []
        self.locks: set[str] = set()
        self.refused: Unsupported | None = None

    def run(self, statement: str, *values: Value) -> int:
        """See `Tables.run`. Raises Unsupported if the statement could not be undone."""
        change = self._read(statement)
        if change.kind == "SELECT":
            raise Unsupported(statement, "it changes nothing", "Use `rows` instead")
        table = self._describe(statement, change.table)
        if change.kind == "INSERT":
            change, found_by = self._find_new(change, values)
        else:
            found_by = [*values[change.values]]
            allowed = {*table.shape.without("identity")} - {*table.shape.key}
            if wrong := [name for name in change.columns if self._column(name) not in allowed]:
                why = f"it sets {wrong[0]}, which is unknown, an identity column or part of the primary key"
                raise Unsupported(statement, why, "DELETE the row, and INSERT it with its new key")
        return self._record(change, found_by, lambda: self._tables.run(statement, *values))

    def rows(self, query: str, *values: Value) -> list[tuple[Any, ...]]:
        """See `Tables.rows`. A query that ends with ``FOR UPDATE`` never sees changes that may still be undone."""
        asked = self._read(query)
        if asked.kind != "SELECT":
            raise Unsupported(query, "it changes rows", "Use `run` instead")
        if asked.table:
            table = self._describe(query, asked.table)
            found = self._select(asked, table, values[asked.values])
            self._lock(query, [table.change(row).name for row in found])
        return self._tables.rows(asked.text, *values)

    def add(self, table: str, **columns: Value) -> bool:
        """See `Tables.add`."""
        text = f"INSERT INTO {table} ({', '.join(columns)})"
        given = {self._column(name): value for name, value in columns.items()}
        key = self._describe(text, table).shape.key
        if missing := [name for name in key if given.get(name) is None]:
            raise _without_key(text, missing[0])
        condition = " AND ".join(f"{quoted(name)} = ?" for name in key)
        change = Statement(text, "INSERT", table, table, f"WHERE {condition}")
        found_by = [given[name] for name in key]
        return self._record(change, found_by, lambda: int(self._tables.add(table, **columns))) == 1

    def _read(self, text: str) -> Statement:
        """Parse a statement, and reject it if it calls a stored function that may change rows."""
        if self._dialect == "postgresql" and "(" in text and (found := self._tables.rows(WRITERS, text)):
            raise Unsupported(text, f"the function {found[0][0]} may change rows", "Run its SQL directly")
        return read(text)

    def _column(self, name: str) -> str:
        """Normalize a column name as written in SQL. Only PostgreSQL's quoted names are case-sensitive."""
        is_exact = self._dialect == "postgresql" and name.startswith('"')
        return _unquoted(name) if is_exact else _unquoted(name).encode().lower().decode()

    def _record(self, change: Statement, found_by: Sequence[Value], work: Callable[[], int]) -> int:
        """Run the work, and record the matching rows before and after it."""
        table = self._describe(change.text, change.table)
        before = self._select(change, table, found_by)
        number = work()
        if change.kind == "INSERT":
            old = {table.change(row).name for row in before}
            new = [table.change(None, row) for row in self._select(change, table, found_by)]
            changes = [one for one in new if one.name not in old]
        else:
            changes = [table.change(row, table.change(row).now(self._tables)) for row in before]
        if number != len(changes):
            why = f"it changed {number} rows, but its condition or keys match {len(changes)}"
            self._refuse(change.text, why, "Pass the keys of new rows as values")
        if change.kind == "UPDATE" and any(one.after is None for one in changes):
            self._refuse(change.text, "a row has NULL in its primary key", "Give it a key")
        owned = [name for one in changes for name in _constrained(one, table, is_unique=True)]
        used = {name for one in changes for name in _constrained(one, table, is_unique=False)}
        if len({*owned} - used) < len(owned):  # undoing these rows one by one could violate a constraint
            why = "its rows refer to themselves or each other, or exchange unique values"
            self._refuse(change.text, why, "Change one row at a time, and set a reference to it with UPDATE")
        self._lock(change.text, [*(one.name for one in changes), *owned, *used])
        self.changes += [one for one in changes if packed(one.before) != packed(one.after)]
        return number

    def _lock(self, text: str, names: Sequence[str]) -> None:
        for name in names:
            if len(name) > LONGEST_NAME:
                digest = hashlib.sha256(name.encode()).hexdigest()
                name = name[: LONGEST_NAME - len(digest)] + digest
            self.locks.add(name)
        if len(self.locks) > MOST_LOCKS:
            self._refuse(text, f"the call needs more than {MOST_LOCKS} locks", "Split it into several calls")

    def _refuse(self, text: str, why: str, way_out: str) -> NoReturn:
        self.refused = Unsupported(text, why, way_out)
        raise self.refused

    def _select(self, statement: Statement, table: _Table, values: Sequence[Value]) -> list[Row]:
        source = f"{statement.source} {statement.condition} LIMIT {MOST_LOCKS + 1}"
        rows = table.shape.select(self._tables, source, values)
        if len(rows) > MOST_LOCKS:
            self._refuse(statement.text, f"it affects more than {MOST_LOCKS} rows", "Use smaller batches")
        return rows

    def _describe(self, statement: str, name: str) -> _Table:
        """Read a table's metadata from the database."""
        if name in self._known:
            return self._known[name]
        folded = _unquoted(name) if self._dialect == "mariadb" else self._column(name)
        ask = QUERIES[self._dialect]
        found, cascades, constraints = (self._tables.rows(one, *[folded] * one.count("?")) for one in ask)
        columns = [self._column(quoted(row[1])) for row in found]
        key = [column for column, row in zip(columns, found, strict=True) if row[2]]
        if not key:
            raise Unsupported(statement, f"{name} has no primary key", "Create the table with one")
        stored, _, _, casts, kinds = zip(*found, strict=True)
        if cascades:
            raise Unsupported(statement, f"{cascades[0][0]} may change other rows", "Do that in the method")
        table = _Table(RowChange(stored[0], key, columns, None, None, casts, kinds), {})
        for index, parent, is_unique, column, _ in constraints:
            parts = table.constraints.setdefault((index, parent, is_unique), [])
            parts.append(self._column(quoted(column or "")))
        return self._known.setdefault(name, table)

    def _find_new(self, change: Statement, values: Sequence[Value]) -> tuple[Statement, list[Value]]:
        """Add a condition that matches the rows of an INSERT. Return the statement and the condition's values."""
        table, is_sqlite = self._known[change.table].shape, self._dialect == "sqlite"
        listed = [self._column(name) for name in change.columns]
        names = listed or (table.without("generated") if is_sqlite else table.columns)
        keys: list[str] = []
        found_by: list[Value] = []
        for row in change.rows:
            if len(row) != len(names):
                why = f"values: {len(row)}, columns: {len(names)}"
                raise Unsupported(change.text, why, "Provide one value per column")
            cells = dict(zip(names, row, strict=True))
            if missing := [key for key in table.key if key not in cells or cells[key].text == "DEFAULT"]:
                raise _without_key(change.text, missing[0])
            keys.append(f"({', '.join(cells[name].text for name in table.key)})")
            found_by += [value for name in table.key for value in values[cells[name].values]]
        rows = ("VALUES " if is_sqlite else "") + ", ".join(keys)  # PostgreSQL types VALUES as text
        return change._replace(condition=f"WHERE ({', '.join(map(quoted, table.key))}) IN ({rows})"), found_by


def _constrained(change: RowChange, table: _Table, *, is_unique: bool) -> set[str]:
    """Return locks for the unique or referenced values that a change adds or removes, which its undo depends on."""
    names = set()
    for (_, parent, unique), columns in table.constraints.items():
        if not all(columns):  # the index's values are unknown, so all changes share one lock
            names |= set() if is_unique else {change.table}
        elif unique == is_unique:
            values = [row and change.values(row, columns) for row in (change.before, change.after)]
            if packed(values[0]) != packed(values[1]):
                prefix = parent or ".".join([change.table, *columns])
                names |= {f"{prefix} {packed(one)}" for one in values if one and None not in one}
    return names


def _unquoted(name: str) -> str:
    return name[1:-1].replace(name[0] * 2, name[0]) if name[0] in '"`[' else name


def _without_key(text: str, column: str) -> Unsupported:
    why = f"it leaves {column} of the primary key to the database"
    return Unsupported(text, why, "Provide the key of each new row")
