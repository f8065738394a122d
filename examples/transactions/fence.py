"""Fencing: participants store the latest epoch of each log and reject commands from earlier epochs.

A coordinator that was paused or partitioned may send old commands after it has been replaced. The epoch is checked in
the same local transaction that applies the command, so neither a crash nor another process can intervene.
"""

import inspect
from collections.abc import Callable
from typing import Any

from examples.transactions.contract import Epoch, EpochOver
from examples.transactions.database import Database, Held, ServerDatabase, Tables

TABLE = "CREATE TABLE IF NOT EXISTS coordinators (log VARCHAR(100) PRIMARY KEY, epoch BIGINT NOT NULL)"


def check(tables: Tables, epoch: Epoch) -> None:
    """Record an epoch. Raises EpochOver if a later one is already recorded."""
    rows = tables.rows("SELECT epoch FROM coordinators WHERE log = ?", epoch.log)
    latest = rows[0][0] if rows else 0
    if latest > epoch.number:
        raise EpochOver(latest)
    if getattr(tables, "is_snapshot", False):  # a write conflict would roll back an LCN branch
        return
    if not rows:
        tables.add("coordinators", log=epoch.log, epoch=epoch.number)
    elif latest < epoch.number:
        tables.run(
            "UPDATE coordinators SET epoch = ? WHERE log = ? AND epoch < ?",
            epoch.number,
            epoch.log,
            epoch.number,
        )


class Fenced:
    """A database wrapper that checks a coordinator's epoch before each operation."""

    def __init__(self, database: Database, epoch: Epoch) -> None:
        self._database = database
        self._epoch = epoch

    async def transact[T](self, work: Callable[[Tables], T]) -> T:
        """See `Database.transact`. Raises EpochOver."""

        def fenced(tables: Tables) -> T:
            check(tables, self._epoch)
            return work(tables)

        return await self._database.transact(fenced)

    async def hold(self) -> Held:
        """See `Database.hold`. Raises EpochOver."""
        await self.transact(lambda _: None)
        return await self._database.hold()

    def __getattr__(self, name: str) -> Any:
        """Delegate other operations, such as committing a prepared transaction, after checking the epoch."""
        found = getattr(self._database, name)
        if not inspect.iscoroutinefunction(found):
            return found

        async def fenced(*arguments: Any, **named: Any) -> Any:
            urgency = {"is_urgent": True} if isinstance(self._database, ServerDatabase) else {}
            await self._database.transact(lambda tables: check(tables, self._epoch), **urgency)
            return await found(*arguments, **named)

        return fenced
