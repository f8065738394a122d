"""The coordinator's log of transaction states and events, and an implementation for SQL databases.

Only the most recently started coordinator may write. Each write checks the epoch in the same local transaction.
"""

import functools
import time
from collections.abc import Callable, Sequence
from typing import Protocol

import msgspec

from examples.transactions.context import new_id
from examples.transactions.contract import Epoch, HistoryEntry
from examples.transactions.database import Database, Tables
from examples.transactions.machine import Event, State
from rpcfw.transactions.coordinator import active
from rpcfw.transactions.coordinator.active import Superseded as Superseded  # noqa: PLC0414

TABLES = (
    """CREATE TABLE IF NOT EXISTS logs (
        name VARCHAR(20) PRIMARY KEY, id VARCHAR(100) NOT NULL, epoch BIGINT NOT NULL, writes BIGINT NOT NULL
    )""",
    """CREATE TABLE IF NOT EXISTS transactions (
        gid VARCHAR(100) PRIMARY KEY, is_over INTEGER NOT NULL, written_at BIGINT NOT NULL, state TEXT NOT NULL
    )""",
    "CREATE INDEX IF NOT EXISTS unfinished ON transactions (is_over, written_at)",
    """CREATE TABLE IF NOT EXISTS transaction_events (
        gid VARCHAR(100) NOT NULL, number INTEGER NOT NULL, written_at BIGINT NOT NULL, event TEXT NOT NULL,
        PRIMARY KEY (gid, number)
    )""",
)
MOST_ENTRIES = 1000
"""Maximum number of entries in a history."""
PRUNED_AT_ONCE = 100
"""Maximum number of transactions to prune in one local transaction, to avoid blocking other writers."""


class Log(active.Log, Protocol):
    """A coordinator's log that also keeps the history of each transaction."""

    async def history(self, gid: str) -> list[HistoryEntry]:
        """Return the first events of a transaction with their timestamps."""
        ...


class DatabaseLog:
    """A `Log` stored in a `Database` whose schema includes `TABLES`.

    Args:
        database: the coordinator's database.
        now: a function that returns the current Unix timestamp.
    """

    def __init__(self, database: Database, now: Callable[[], float] = time.time) -> None:
        self._database = database
        self._now = now
        self._epoch = 0

    async def start(self) -> tuple[Epoch, list[State]]:
        """See `Log.start`."""
        # A serializable transaction would lose every conflict with a busy predecessor. This one waits for the row.
        held = await self._database.hold()
        try:
            id, epoch, unfinished = await held.run(functools.partial(_start, new_id(), self._epoch))
        except BaseException:
            await held.rollback()
            raise
        await held.commit()
        self._epoch = epoch
        return Epoch(id, self._epoch), [_state(row) for row in unfinished]

    async def write(self, changes: Sequence[tuple[State, Event | None]]) -> None:
        """See `Log.write`."""
        latest = {state.gid: state for state, _ in changes}
        now = int(self._now())

        def write(tables: Tables) -> None:
            _write_as(tables, self._epoch)
            for state in latest.values():
                is_over, packed = int(state.is_over), msgspec.json.encode(state).decode()
                update = "UPDATE transactions SET is_over = ?, written_at = ?, state = ? WHERE gid = ?"
                if not tables.run(update, is_over, now, packed, state.gid):
                    tables.add("transactions", gid=state.gid, is_over=is_over, written_at=now, state=packed)
            for state, event in changes:
                [(number,)] = tables.rows("SELECT COUNT(*) FROM transaction_events WHERE gid = ?", state.gid)
                tables.add(
                    "transaction_events",
                    gid=state.gid,
                    number=number,
                    written_at=now,
                    event=msgspec.json.encode(event).decode(),
                )

        await self._database.transact(write)

    async def read(self, gid: str) -> State | None:
        """See `Log.read`."""
        query = "SELECT state FROM transactions WHERE gid = ?"
        rows = await self._database.transact(lambda tables: tables.rows(query, gid))
        return _state(rows[0]) if rows else None

    async def history(self, gid: str) -> list[HistoryEntry]:
        """See `Log.history`."""
        query = f"""SELECT written_at, event FROM transaction_events
            WHERE gid = ? ORDER BY number LIMIT {MOST_ENTRIES}"""
        rows = await self._database.transact(lambda tables: tables.rows(query, gid))
        return [HistoryEntry(at, msgspec.json.decode(event, type=Event | None)) for at, event in rows]

    async def prune(self, keep_s: float) -> bool:
        """See `Log.prune`."""
        before = int(self._now() - keep_s)

        def prune(tables: Tables) -> bool:
            query = f"""SELECT gid FROM transactions
                WHERE is_over = 1 AND written_at < ? LIMIT {PRUNED_AT_ONCE}"""
            rows = tables.rows(query, before)
            for (gid,) in rows:
                tables.run("DELETE FROM transaction_events WHERE gid = ?", gid)
                tables.run("DELETE FROM transactions WHERE gid = ?", gid)
            return len(rows) == PRUNED_AT_ONCE

        return await self._database.transact(prune)


def _start(id: str, epoch: int, tables: Tables) -> tuple[str, int, list[tuple[str]]]:
    """Start the next epoch. `id` names a new log. `epoch` is the caller's current epoch, or 0 if it has none."""
    tables.add("logs", name="coordinator", id=id, epoch=0, writes=0)
    if epoch:
        _write_as(tables, epoch)
    tables.run("UPDATE logs SET epoch = epoch + 1")
    [(id, epoch)] = tables.rows("SELECT id, epoch FROM logs")
    return id, epoch, tables.rows("SELECT state FROM transactions WHERE is_over = 0 ORDER BY gid")


def _write_as(tables: Tables, epoch: int) -> None:
    """Raise Superseded unless `epoch` is the latest. Block takeovers until the local transaction ends."""
    if not tables.run("UPDATE logs SET writes = writes + 1 WHERE epoch = ?", epoch):
        raise Superseded


def _state(row: tuple[str]) -> State:
    return msgspec.json.decode(row[0], type=State)
