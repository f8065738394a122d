"""The key-value data produced by applying the log, with support for waiting until an index is applied."""

import asyncio
import heapq
import itertools
from collections.abc import Iterable

from examples.replication.master_slave.messages import Change


class ReplicatedTable:
    """A key-value table.

    Attributes:
        applied: the index of the last applied change.
    """

    def __init__(self) -> None:
        self.applied = 0
        self._values: dict[str, str | None] = {}
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []
        self._numbers = itertools.count()

    def get(self, key: str) -> str | None:
        """Return the value of a key, or None if it does not exist."""
        return self._values.get(key)

    def apply(self, changes: Iterable[Change]) -> None:
        """Apply the next changes from the log."""
        for change in changes:
            if change.key is not None:
                self._values[change.key] = change.value
            self.applied = change.position.index
        while self._waiting and self._waiting[0][0] <= self.applied:
            _wake(heapq.heappop(self._waiting)[2])

    def clear(self) -> None:
        """Reset the table after applied changes were removed from the log."""
        self._values, self.applied = {}, 0

    async def until(self, index: int) -> None:
        """Wait until the change at `index` is applied or `give_up` is called."""
        if self.applied < index:
            waiting = asyncio.get_running_loop().create_future()
            heapq.heappush(self._waiting, (index, next(self._numbers), waiting))
            await waiting

    def give_up(self) -> None:
        """Wake all waiters, because their changes may never be applied."""
        for _, _, waiting in self._waiting:
            _wake(waiting)
        self._waiting = []


def _wake(waiting: asyncio.Future[None]) -> None:
    if not waiting.done():
        waiting.set_result(None)
