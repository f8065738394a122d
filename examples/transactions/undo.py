"""Undo records, which store rows before and after a branch's changes, in the same local transaction.

An abort restores the rows, provided that they have not changed since. If another writer has changed one, nothing is
overwritten and an operator must intervene. Seata's AT mode keeps the same images in its undo log.
"""

import json
from collections.abc import Sequence
from itertools import zip_longest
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
    """A row before and after a statement. None means that the row did not exist.

    Attributes:
        table: the table that contains the row.
        key: the columns of the table's primary key.
        columns: all columns, in the order of the row's values.
        casts: for each column, the type to read it as, if the driver's conversion would lose information.
        kinds: for each column, "generated" if it cannot be written, or "identity" if it cannot be updated.
    """

    table: str
    key: list[str]
    columns: list[str]
    before: Row | None
    after: Row | None
    casts: Sequence[str] = ()
    kinds: Sequence[str] = ()

    @property
    def row_key(self) -> Row:
        """The row's values in the primary key."""
        row = self.after if self.before is None else self.before
        return self.values(row or [], self.key)

    @property
    def name(self) -> str:
        """A name for the row that is unique within its database."""
        return f"{self.table} {packed(self.row_key)}"

    def values(self, row: Row, columns: Sequence[str]) -> Row:
        """Return the row's values for the given columns."""
        return [row[self.columns.index(column)] for column in columns]

    def select(self, tables: Tables, source: str, values: Sequence[Value]) -> list[Row]:
        """Read rows in a form that can be stored and written back exactly. `source` is the SQL after ``FROM``."""
        pairs = zip_longest(map(quoted, self.columns), self.casts)
        names = ", ".join(f"CAST({name} AS {cast})" if cast else name for name, cast in pairs)
        return [list(row) for row in tables.rows(f"SELECT {names} FROM {source}", *values)]

    def now(self, tables: Tables) -> Row | None:
        """Read the current row from the database."""
        rows = self.select(tables, f"{quoted(self.table)} WHERE {self._is_it}", self.row_key)
        return rows[0] if rows else None

    def without(self, *kinds: str) -> list[str]:
        """Return the columns that are of none of the given kinds."""
        return [name for name, kind in zip_longest(self.columns, self.kinds) if kind not in kinds]

    def undo(self, tables: Tables) -> None:
        """Restore the row to its previous state."""
        table, names = quoted(self.table), self.without("generated")
        if self.before is None:
            tables.run(f"DELETE FROM {table} WHERE {self._is_it}", *self.row_key)
        elif self.after is None:
            override = "OVERRIDING SYSTEM VALUE" if "identity" in self.kinds else ""
            into, places = f"{table} ({', '.join(map(quoted, names))})", ", ".join("?" * len(names))
            tables.run(f"INSERT INTO {into} {override} VALUES ({places})", *self.values(self.before, names))
        else:
            names = self.without("generated", "identity")
            sets, values = ", ".join(f"{quoted(name)} = ?" for name in names), self.values(self.before, names)
            tables.run(f"UPDATE {table} SET {sets} WHERE {self._is_it}", *values, *self.row_key)

    @property
    def _is_it(self) -> str:
        return " AND ".join(f"{quoted(column)} = ?" for column in self.key)


def write(tables: Tables, gid: str, branch: str, changes: Sequence[RowChange]) -> None:
    """Store a branch's changes. Call this in the local transaction that makes them."""
    if changes:
        [(number,)] = tables.rows("SELECT COALESCE(MAX(number), 0) + 1 FROM undo_records WHERE gid = ?", gid)
        stored = [one if any((*one.casts, *one.kinds)) else one[:5] for one in changes]
        tables.add("undo_records", gid=gid, number=number, branch=branch, changes=packed(stored))


def forget(tables: Tables, gid: str, branch: str) -> None:
    """Delete a branch's undo records, which makes its changes permanent."""
    tables.run("DELETE FROM undo_records WHERE gid = ? AND branch = ?", gid, branch)


def undo(tables: Tables, gid: str) -> str:
    """Undo all of a transaction's changes in this database, in reverse order.

    If another writer has since changed one of the rows, change nothing and return the reason.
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
                f"{name} was changed by another writer and was not rolled back. Its previous value is in undo_records: "
                "restore the row and resume the transaction, or abandon it"
            )
        settled.add(name)  # already restored by an operator
    for change in reversed(changes):
        if change.name not in settled:
            change.undo(tables)
    tables.run("DELETE FROM undo_records WHERE gid = ?", gid)
    return ""


def quoted(name: str) -> str:
    """Quote a table or column name."""
    return '"' + name.replace('"', '""') + '"'


def packed(value: object) -> str:
    """Encode values as text. Values of different types have different encodings."""
    return _encoder.encode(value)


def _as_bytes(packed: dict[str, str]) -> bytes:
    return bytes.fromhex(packed["hex"])
