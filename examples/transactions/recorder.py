"""A `Tables` wrapper that records the rows a branch uses, with their values before and after each change.

It queries the rows before and after each statement, in the same local transaction. A statement is rejected if these
queries do not capture all its changes.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, NoReturn

from examples.transactions.catalog import queries
from examples.transactions.database import Tables, Value
from examples.transactions.statements import Statement, Unsupported, read
from examples.transactions.undo import Row, RowChange, packed, quoted

MOST_LOCKS = 1000
"""Maximum number of locks per branch. Each row and each unique value needs one."""
LONGEST_NAME = 400
"""Maximum length of a lock name in characters. Longer names are truncated and end with a digest."""


class _Table(NamedTuple):
    """A table's columns, primary key and unique indexes."""

    name: str
    columns: list[str]
    key: list[str]
    unique: list[list[str]]

    def change(self, before: Row | None, after: Row | None = None) -> RowChange:
        return RowChange(self.name, self.key, self.columns, before, after)


class Recorder:
    """Records a branch's changes so that they can be undone.

    Attributes:
        changes: the changes in order.
        locks: the names of the required locks. They cover rows that were changed or read with ``FOR UPDATE``, and
            unique values that were added or removed.
        refused: the error that prevents a commit, in case the work caught it and continued.
    """

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._known: dict[str, _Table] = {}
        self.changes: list[RowChange] = []
        self.locks: set[str] = set()
        self.refused: Unsupported | None = None

    def run(self, statement: str, *values: Value) -> int:
        """See `Tables.run`. Raises Unsupported if the statement could not be undone."""
        change = read(statement)
        if change.kind == "SELECT":
            raise Unsupported(statement, "it changes nothing", "Use `rows` instead")
        table = self._describe(statement, change.table)
        if change.kind == "INSERT":
            change, found_by = _find_new(change, table, values)
        else:
            found_by = [*values[change.values]]
            if wrong := [name for name in change.columns if name in table.key or name not in table.columns]:
                why = f"it sets {wrong[0]}, which is unknown or part of the primary key"
                raise Unsupported(statement, why, "DELETE the row, and INSERT it with its new key")
        return self._record(change, found_by, lambda: self._tables.run(statement, *values))

    def rows(self, query: str, *values: Value) -> list[tuple[Any, ...]]:
        """See `Tables.rows`. A query that ends with ``FOR UPDATE`` never sees changes that may still be undone."""
        asked = read(query)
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
        given = {name.lower(): value for name, value in columns.items()}
        key = self._describe(text, table.lower()).key
        if missing := [name for name in key if given.get(name) is None]:
            raise _without_key(text, missing[0])
        condition = " AND ".join(f"{quoted(name)} = ?" for name in key)
        change = Statement(text, "INSERT", table.lower(), table, f"WHERE {condition}")
        found_by = [given[name] for name in key]
        return self._record(change, found_by, lambda: int(self._tables.add(table, **columns))) == 1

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
        self._lock(change.text, [name for one in changes for name in (one.name, *_unique_values(one, table))])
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
        names = ", ".join(map(quoted, table.columns))
        query = f"SELECT {names} FROM {statement.source} {statement.condition} LIMIT {MOST_LOCKS + 1}"
        rows = [list(row) for row in self._tables.rows(query, *values)]
        if len(rows) > MOST_LOCKS:
            self._refuse(statement.text, f"it affects more than {MOST_LOCKS} rows", "Use smaller batches")
        return rows

    def _describe(self, statement: str, name: str) -> _Table:
        """Read a table's metadata from the database."""
        if name in self._known:
            return self._known[name]
        ask = queries(self._tables)
        columns = self._tables.rows(ask.columns, name)
        key = [column for column, is_key in columns if is_key]
        if not key:
            raise Unsupported(statement, f"{name} has no primary key", "Create the table with one")
        if rows := self._tables.rows(ask.cascades, name):
            why = f"the trigger {rows[0][0]} may change other rows"
            raise Unsupported(statement, why, "Move its logic into the method and drop it")
        unique: dict[str, list[str]] = {}
        for index, column in self._tables.rows(ask.unique, name):
            unique.setdefault(index, []).append(column)
        self._known[name] = _Table(name, [column for column, _ in columns], key, [*unique.values()])
        return self._known[name]


def _unique_values(change: RowChange, table: _Table) -> set[str]:
    """Return locks for the unique values that a change adds or removes, so that an undo cannot cause a conflict."""
    names = set()
    for columns in table.unique:
        values = [row and change.values(row, columns) for row in (change.before, change.after)]
        if packed(values[0]) != packed(values[1]):
            names |= {
                f"{table.name}.{'.'.join(columns)} {packed(one)}" for one in values if one and None not in one
            }
    return names


def _find_new(change: Statement, table: _Table, values: Sequence[Value]) -> tuple[Statement, list[Value]]:
    """Add a condition that matches the rows of an INSERT. Return the statement and the condition's values."""
    names = change.columns or table.columns
    if missing := [name for name in table.key if name not in names]:
        raise _without_key(change.text, missing[0])
    keys: list[str] = []
    found_by: list[Value] = []
    for row in change.rows:
        if len(row) != len(names):
            why = f"values: {len(row)}, columns: {len(names)}"
            raise Unsupported(change.text, why, "Provide one value per column")
        cells = dict(zip(names, row, strict=True))
        keys.append(f"({', '.join(cells[name].text for name in table.key)})")
        for name in table.key:
            found_by += values[cells[name].values]
    condition = f"WHERE ({', '.join(map(quoted, table.key))}) IN (VALUES {', '.join(keys)})"
    return change._replace(condition=condition), found_by


def _without_key(text: str, column: str) -> Unsupported:
    why = f"it leaves {column} of the primary key to the database"
    return Unsupported(text, why, "Provide the key of each new row")
