"""An active-active server, which handles reads and writes locally and pulls missing changes from its peers."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable

import rpcfw
from examples.replication.active_active.clock import ClockAhead, HybridClock
from examples.replication.active_active.contract import ChangesService, SharedService
from examples.replication.active_active.data import Change, Data, Known, Write
from examples.replication.active_active.disk import ChangeStore
from examples.replication.peers import check

GAP_S = 0.1
"""Interval between polls of a peer."""
AHEAD_S = 1.0
"""Additional delay after some of a peer's changes were rejected for being ahead of the clock."""
BATCH = 1000
"""Maximum number of changes to merge before writing them to disk."""

logger = logging.getLogger(__name__)


class Node(SharedService, ChangesService):
    """An active-active server.

    Args:
        name: a unique name. Never reuse the name of a server whose disk was lost.
        disk: the result of `ChangeStore.open`.
        time_of_day: a function that returns the Unix timestamp, such as `time.time`.

    Attributes:
        data: the server's registers and counters.
    """

    def __init__(
        self, name: str, disk: tuple[ChangeStore, list[Change]], time_of_day: Callable[[], float]
    ) -> None:
        self.data = Data(name)
        self._clock = HybridClock(name)
        self._time_of_day = time_of_day
        self._disk, changes = disk
        for change in changes:
            self.data.restore(change)
            if isinstance(change, Write):
                self._clock.see(change.stamp, change.stamp.ms)

    # ------------------------------------------------------------------------------------------------ clients

    async def write(self, key: str, value: str) -> None:
        await self._disk.write([self.data.write(key, value, self._clock.stamp(self._now_ms()))])

    async def read(self, key: str) -> str | None:
        return self.data.value(key)

    async def add(self, key: str, amount: int = 1) -> int:
        await self._disk.write([self.data.add(key, amount)])
        return self.data.total(key)

    async def total(self, key: str) -> int:
        return self.data.total(key)

    async def lost(self) -> list[Write]:
        return list(self.data.lost)

    # ------------------------------------------------------------------------------------------ other servers

    async def beyond(self, known: dict[str, int]) -> AsyncIterator[Change]:
        changes = self.data.beyond(known)
        if changes:
            await self._disk.write()  # sync first, so that a crash cannot reuse a number that a peer has seen
        for change in changes:
            yield change

    async def follow(self, other: ChangesService) -> None:
        """Pull changes from a peer until cancelled."""
        while True:
            try:
                if not await self.take(other.beyond(self.data.known)):
                    await asyncio.sleep(AHEAD_S)
            except rpcfw.RpcError as error:
                check(error)
            await asyncio.sleep(GAP_S)

    async def take(self, changes: AsyncIterator[Change]) -> bool:
        """Merge changes. Return False if some were deferred because their timestamps are in the future."""
        batch: list[Change] = []
        ahead: ClockAhead | None = None
        async for change in changes:
            try:
                if isinstance(change, Write):
                    self._clock.see(change.stamp, self._now_ms())
            except ClockAhead as error:
                ahead = error
                continue
            # Merging `Known` would stop deferred changes from being resent.
            if ahead is None or not isinstance(change, Known):
                self.data.merge(change)
                batch.append(change)
            if len(batch) == BATCH:
                await self._disk.write(batch)
                batch = []
        if batch:
            await self._disk.write(batch)
        if ahead is not None:
            logger.warning("%s", ahead)
        return ahead is None

    def _now_ms(self) -> int:
        return int(self._time_of_day() * 1000)
