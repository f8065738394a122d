"""Redo records, which store a branch's planned changes and their lock until the outcome is known.

The changes are first applied to validate them and compute their result, then rolled back in the same local transaction.
A commit applies them again, and an abort only deletes the record. The lock is held until then. Databases call this
deferred update, or no-steal.
"""

import math
import re
from collections.abc import Callable
from typing import Any

import msgspec

from examples.transactions.database import Tables, Value
from examples.transactions.database.placeholders import effect

TABLE = """
CREATE TABLE IF NOT EXISTS redo_records (
    locked VARCHAR(200) PRIMARY KEY,
    gid VARCHAR(100) NOT NULL,
    is_prepared INTEGER NOT NULL,
    changes TEXT NOT NULL
)
"""
PREPARED, PRE_COMMITTED = 1, 2
"""Values of `is_prepared` once the lock is guaranteed to be kept. `PRE_COMMITTED` is for three-phase commit."""
_COUNTED = re.compile(r"\s*(INSERT|UPDATE|DELETE)\b", re.IGNORECASE)
_COMMITS = re.compile(r"\s*(CREATE|ALTER|DROP|RENAME|TRUNCATE)\b", re.IGNORECASE)


class Locked(Exception):
    """Another transaction holds the lock."""

    def __init__(self, gid: str) -> None:
        super().__init__(gid)
        self.gid = gid


class RecordedChange(msgspec.Struct, frozen=True, array_like=True):
    """A statement with its values and the number of rows it changed, or a table and its columns for a new row."""

    text: str
    values: tuple[str | bool | int | float | None, ...]
    rows: int | None = 1  # None for a query that calls a function, which may write
    columns: tuple[str, ...] = ()

    def redo(self, tables: Tables) -> None:
        """Apply the change again. Raises RuntimeError if its effect is different this time."""
        if self.columns:
            is_same = tables.add(self.text, **dict(zip(self.columns, self.values, strict=True)))
        else:
            is_same = self.rows in {tables.run(self.text, *self.values), None}
        if not is_same:
            raise RuntimeError(
                f"{self.text!r} with {self.values} has a different effect than when it was prepared: change such rows "
                "only in methods that take the same lock"
            )


class _Recorder:
    """A `Tables` wrapper that records changes."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._dialect = getattr(tables, "dialect", "sqlite")
        self.changes: list[RecordedChange] = []

    def run(self, statement: str, *values: Value) -> int:
        if self._dialect == "mariadb" and _COMMITS.match(statement):
            raise ValueError(f"{statement!r} commits immediately on MariaDB: run it outside the transaction")
        rows = self._tables.run(statement, *values)
        if rows or not _COUNTED.match(statement):
            self.changes.append(RecordedChange(statement, _as_text(values), rows))
        return rows

    def rows(self, query: str, *values: Value) -> list[tuple[Any, ...]]:
        # When it is applied again, it may return other values, such as new keys.
        if effect(query) == "writes":
            raise ValueError(f"{query!r} changes rows, which `rows` cannot defer: use `run`, then a SELECT")
        rows = self._tables.rows(query, *values)
        if effect(query) and self._dialect != "sqlite":
            self.changes.append(RecordedChange(query, _as_text(values), None))
        return rows

    def add(self, table: str, **columns: Value) -> bool:
        is_new = self._tables.add(table, **columns)
        if is_new:
            self.changes.append(RecordedChange(table, _as_text((*columns.values(),)), columns=(*columns,)))
        return is_new


def _as_text(values: tuple[Any, ...]) -> tuple[Any, ...]:
    for value in values:
        if isinstance(value, bytes | list) or (isinstance(value, float) and not math.isfinite(value)):
            raise TypeError(f"{value!r:.40} cannot be stored in a redo record: convert it to text")
    return values


class Redo:
    """One transaction's access to the redo record under a lock, within a local transaction."""

    def __init__(self, tables: Tables, lock: str, gid: str) -> None:
        self._tables = tables
        self._lock = lock
        self._gid = gid

    def write(self, branch: str, work: Callable[[Tables], Any], instead_of: str = "") -> Any:
        """Take the lock, record the changes that `work` would make, and return its result.

        Args:
            branch: the branch that the work belongs to.
            work: the function to run. It sees the transaction's earlier changes under this lock.
            instead_of: a transaction to take the lock from, unless it is prepared.

        Raises:
            Locked: another transaction holds the lock.
        """
        loses = "DELETE FROM redo_records WHERE locked = ? AND gid = ? AND is_prepared = 0"
        self._tables.run(loses, self._lock, instead_of)
        owner, changes = self._read()
        if owner not in {None, self._gid}:
            raise Locked(str(owner))
        recorder = _Recorder(self._tables)
        self._tables.run("SAVEPOINT tentative")
        _redo(self._tables, changes)
        result = work(recorder)
        self._tables.run("ROLLBACK TO SAVEPOINT tentative")
        changes[branch] = recorder.changes
        packed = msgspec.json.encode(changes).decode()
        if owner is None:
            self._tables.add("redo_records", locked=self._lock, gid=self._gid, is_prepared=0, changes=packed)
        else:
            self._tables.run("UPDATE redo_records SET changes = ? WHERE locked = ?", packed, self._lock)
        return result

    @property
    def is_held(self) -> bool:
        """Whether the transaction holds the lock."""
        return self._read()[0] == self._gid

    def prepare(self, branch: str, promise: int = PREPARED) -> bool:
        """Promise to keep the lock until the outcome is known. Returns False if the branch has lost it."""
        owner, changes = self._read()
        if owner != self._gid or branch not in changes:
            return False
        promises = "UPDATE redo_records SET is_prepared = ? WHERE locked = ? AND is_prepared < ?"
        self._tables.run(promises, promise, self._lock, promise)
        return True

    def end(self, *, commit: bool) -> None:
        """Apply or discard the changes and release the lock. Calling this again has no effect."""
        owner, changes = self._read()
        if owner == self._gid:
            if commit:
                _redo(self._tables, changes)
            self._tables.run("DELETE FROM redo_records WHERE locked = ?", self._lock)

    def _read(self) -> tuple[str | None, dict[str, list[RecordedChange]]]:
        rows = self._tables.rows("SELECT gid, changes FROM redo_records WHERE locked = ?", self._lock)
        if not rows:
            return None, {}
        [(owner, changes)] = rows
        return owner, msgspec.json.decode(changes, type=dict[str, list[RecordedChange]])


def _redo(tables: Tables, changes: dict[str, list[RecordedChange]]) -> None:
    for branch in changes.values():
        for change in branch:
            change.redo(tables)


def in_doubt(tables: Tables, scheme: str) -> set[str]:
    """Return up to 100 of a scheme's transactions that hold locks in this database."""
    query = "SELECT DISTINCT gid FROM redo_records WHERE gid LIKE ? LIMIT 100"
    return {gid for (gid,) in tables.rows(query, f"{scheme}-%")}


def promises(tables: Tables, gid: str) -> list[int]:
    """Return `is_prepared` for each of a transaction's records, and lock them until the local transaction ends."""
    keep(tables, gid)
    return [promise for (promise,) in tables.rows("SELECT is_prepared FROM redo_records WHERE gid = ?", gid)]


def keep(tables: Tables, gid: str) -> None:
    """Lock a transaction's records until the local transaction ends."""
    tables.run("UPDATE redo_records SET gid = gid WHERE gid = ?", gid)


def pre_commit(tables: Tables, gid: str) -> None:
    """Record that all branches of a transaction are prepared on all participants."""
    tables.run("UPDATE redo_records SET is_prepared = ? WHERE gid = ?", PRE_COMMITTED, gid)


def end_all(tables: Tables, gid: str, *, commit: bool) -> None:
    """Commit or abort all of a transaction's records in this database."""
    for (lock,) in tables.rows("SELECT locked FROM redo_records WHERE gid = ?", gid):
        Redo(tables, lock, gid).end(commit=commit)
