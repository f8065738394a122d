"""A server: it takes reads and writes by itself, and asks the others for what it lacks."""

from __future__ import annotations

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
"""Between two questions to a server."""
AHEAD_S = 1.0
"""The same, if some of its changes were refused as ahead of time."""
BATCH = 1000
"""Changes that are taken in before the disk has to have them."""

logger = logging.getLogger(__name__)


class Node(SharedService, ChangesService):
    """One server.

    Args:
        name: its own; no other server may have it, nor one whose disk was lost.
        disk: with what was written to it; from `ChangeStore.open`.
        time_of_day: in seconds since 1970, such as `time.time`.

    Attributes:
        data: what it has.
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
            await self._disk.write()  # a number that another server has heard of must not be given again
        for change in changes:
            yield change

    async def follow(self, other: ChangesService) -> None:
        """Take in what another server has, for ever."""
        while True:
            try:
                if not await self.take(other.beyond(self.data.known)):
                    await asyncio.sleep(AHEAD_S)
            except rpcfw.RpcError as error:
                check(error)
            await asyncio.sleep(GAP_S)

    async def take(self, changes: AsyncIterator[Change]) -> bool:
        """Merge changes. False if some were left for later, since their time has not come."""
        batch: list[Change] = []
        ahead: ClockAhead | None = None
        async for change in changes:
            try:
                if isinstance(change, Write):
                    self._clock.see(change.stamp, self._now_ms())
            except ClockAhead as error:
                ahead = error
                continue
            if ahead is None or not isinstance(change, Known):  # otherwise it would not be sent again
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
