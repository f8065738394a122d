"""The coordinator's in-memory row locks for all databases. The logged transaction states also contain them.

A transaction acquires all requested rows at once, in request order. A request that would deadlock is rejected.
"""

import asyncio
import dataclasses
from collections.abc import Collection

from examples.transactions.contract import RowLocked


@dataclasses.dataclass(eq=False, slots=True)
class _Waiter:
    gid: str
    rows: Collection[str]
    granted: asyncio.Future[None]


class RowLocks:
    """Tracks which transactions hold each row and which are waiting for it."""

    def __init__(self) -> None:
        self._owners: dict[str, str] = {}
        self._rows: dict[str, set[str]] = {}
        self._wanted: dict[str, list[_Waiter]] = {}  # by the row
        self._waiting: dict[str, list[_Waiter]] = {}  # by the transaction

    async def acquire(self, gid: str, rows: Collection[str], wait_s: float) -> None:
        """Lock the rows as soon as all of them are free.

        Raises RowLocked after `wait_s`, or immediately if waiting would cause a deadlock.
        """
        blocked = self._blocked(gid, rows)
        if not blocked:
            self.take(gid, rows)
            return
        if self._is_awaited(gid, by={*blocked.values()}):
            raise _locked(blocked)
        waiter = _Waiter(gid, rows, asyncio.get_running_loop().create_future())
        lists = [self._waiting.setdefault(gid, []), *(self._wanted.setdefault(row, []) for row in rows)]
        for one in lists:
            one.append(waiter)
        try:
            async with asyncio.timeout(wait_s):
                await waiter.granted
        except TimeoutError:
            if blocked := self._blocked(gid, rows):
                raise _locked(blocked) from None
            self.take(gid, rows)  # they have just become free
        finally:
            for one in lists:
                one.remove(waiter)
            _drop_empty(self._waiting, [gid])
            _drop_empty(self._wanted, rows)

    def take(self, gid: str, rows: Collection[str]) -> None:
        """Assign rows to a transaction. No other transaction may hold them."""
        if rows:
            self._owners.update(dict.fromkeys(rows, gid))
            self._rows.setdefault(gid, set()).update(rows)

    def release(self, gid: str, kept: Collection[str] = ()) -> None:
        """Release all of a transaction's rows except `kept`, and grant them to waiting transactions."""
        freed = self._rows.pop(gid, set())
        for row in freed:
            del self._owners[row]
        self.take(gid, kept)
        for row in sorted(freed.difference(kept)):  # sorted to keep simulations deterministic
            for waiter in self._wanted.get(row, ()):
                if not waiter.granted.done() and not self._blocked(waiter.gid, waiter.rows):
                    self.take(waiter.gid, waiter.rows)
                    waiter.granted.set_result(None)
                if row in self._owners:
                    break

    def _blocked(self, gid: str, rows: Collection[str]) -> dict[str, str]:
        """Return the rows that other transactions hold, mapped to their holders."""
        return {row: owner for row in rows if (owner := self._owners.get(row, gid)) != gid}

    def _is_awaited(self, gid: str, by: set[str]) -> bool:
        """Return whether any transaction in `by` is waiting for `gid`, directly or indirectly."""
        seen, left = {*by}, [*by]
        while left and gid not in seen:
            for waiter in self._waiting.get(left.pop(), ()):
                new = {*self._blocked(waiter.gid, waiter.rows).values()} - seen
                seen |= new
                left += new
        return gid in seen


def _locked(blocked: dict[str, str]) -> RowLocked:
    return RowLocked(*next(iter(blocked.items())))


def _drop_empty(lists: dict[str, list[_Waiter]], names: Collection[str]) -> None:
    for name in names:
        if not lists[name]:
            del lists[name]
