"""Undo records: rows as they were before and after a branch has changed them, written in the same local transaction.

An abort gives the rows back as they were, if they are as the transaction has left them. If somebody else has changed
one since, nothing is overwritten, and an operator has to look. (Seata's scheme AT keeps such images in its undo log.)
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import NamedTuple

from examples.transactions.database import Tables, Value

TABLE = """
CREATE TABLE IF NOT EXISTS undo_records (
    gid VARCHAR(100) NOT NULL,
    number INTEGER NOT NULL,
    branch VARCHAR(100) NOT NULL,
    changes TEXT NOT NULL,
    PRIMARY KEY (gid, number)
)
"""

Row = list[Value]
_encoder = json.JSONEncoder(default=lambda data: {"hex": data.hex()}, ensure_ascii=False)


class RowChange(NamedTuple):
    """A row, before and after a statement. None where there was none.

    Attributes:
        table: that it is in.
        key: the columns of the table's primary key.
        columns: all of its columns, in the order of the values in a row.
    """

    table: str
    key: list[str]
    columns: list[str]
    before: Row | None
    after: Row | None

    @property
    def row_key(self) -> Row:
        """The row's values in the primary key."""
        row = self.after if self.before is None else self.before
        return self.values(row or [], self.key)

    @property
    def name(self) -> str:
        """Tells the row from all others in its database."""
        return f"{self.table} {packed(self.row_key)}"

    def values(self, row: Row, columns: Sequence[str]) -> Row:
        """What a row has in some of the columns."""
        return [row[self.columns.index(column)] for column in columns]

    def now(self, tables: Tables) -> Row | None:
        """The row as it is in the database."""
        names = ", ".join(map(quoted, self.columns))
        rows = tables.rows(f"SELECT {names} FROM {quoted(self.table)} WHERE {self._is_it}", *self.row_key)
        return list(rows[0]) if rows else None

    def undo(self, tables: Tables) -> None:
        """Give the row back as it was before."""
        table, names = quoted(self.table), [quoted(column) for column in self.columns]
        if self.before is None:
            tables.run(f"DELETE FROM {table} WHERE {self._is_it}", *self.row_key)
        elif self.after is None:
            places = ", ".join("?" * len(names))
            tables.run(f"INSERT INTO {table} ({', '.join(names)}) VALUES ({places})", *self.before)
        else:
            sets = ", ".join(f"{name} = ?" for name in names)
            tables.run(f"UPDATE {table} SET {sets} WHERE {self._is_it}", *self.before, *self.row_key)

    @property
    def _is_it(self) -> str:
        return " AND ".join(f"{quoted(column)} = ?" for column in self.key)


def write(tables: Tables, gid: str, branch: str, changes: Sequence[RowChange]) -> None:
    """Keep what a branch has changed, in the local transaction that changes it."""
    if changes:
        [(number,)] = tables.rows("SELECT COALESCE(MAX(number), 0) + 1 FROM undo_records WHERE gid = ?", gid)
        tables.add("undo_records", gid=gid, number=number, branch=branch, changes=packed(changes))


def forget(tables: Tables, gid: str, branch: str) -> None:
    """Let the changes of a branch stand."""
    tables.run("DELETE FROM undo_records WHERE gid = ? AND branch = ?", gid, branch)


def undo(tables: Tables, gid: str) -> str:
    """Undo all that a transaction has changed in this database, the last first.

    Returns why it cannot, and changes nothing, if somebody else has changed one of the rows since.
    """
    records = tables.rows("SELECT changes FROM undo_records WHERE gid = ? ORDER BY number", gid)
    changes = [RowChange(*one) for (text,) in records for one in json.loads(text, object_hook=_as_bytes)]
    first = {one.name: one.before for one in reversed(changes)}
    settled = set()
    for name, last in {one.name: one for one in changes}.items():
        now = packed(last.now(tables))
        if now == packed(last.after):
            continue
        if now != packed(first[name]):
            return (
                f"{name} was changed by somebody else, and is not undone. undo_records has it as it was before: "
                "set the row to that, then resume, or abandon what this branch has to do"
            )
        settled.add(name)  # by an operator
    for change in reversed(changes):
        if change.name not in settled:
            change.undo(tables)
    tables.run("DELETE FROM undo_records WHERE gid = ?", gid)
    return ""


def quoted(name: str) -> str:
    """A table or column in a statement, whatever its name is."""
    return '"' + name.replace('"', '""') + '"'


def packed(value: object) -> str:
    """Values as text, which differs where their types do."""
    return _encoder.encode(value)


def _as_bytes(packed: dict[str, str]) -> bytes:
    return bytes.fromhex(packed["hex"])
