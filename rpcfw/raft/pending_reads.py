"""Tracks linearizable read requests until it is safe to serve them."""

import asyncio

import rpcfw
from rpcfw.raft.core import ReadIndex


class PendingReads:
    """Read requests that wait for leadership to be confirmed and for the state machine to catch up."""

    def __init__(self) -> None:
        self._unconfirmed: dict[int, asyncio.Future[None]] = {}
        # Confirmed reads, each with the log index that must be applied before it is served.
        self._confirmed: list[tuple[int, asyncio.Future[None]]] = []

    def add(self, ticket: int) -> asyncio.Future[None]:
        """Return a future that completes when it is safe to serve the read request identified by `ticket`."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._unconfirmed[ticket] = waiter
        return waiter

    def answer(self, read: ReadIndex, applied: int, leader: str | None) -> None:
        """Handle the Raft node's response to a read request."""
        waiter = self._unconfirmed.pop(read.ticket)
        if waiter.done():
            return
        if read.index is None:
            waiter.set_exception(rpcfw.Redirect(leader, retry_after_s=0.1))
        elif read.index > applied:
            self._confirmed.append((read.index, waiter))
        else:
            waiter.set_result(None)

    async def wait_for(self, index: int, applied: int) -> None:
        """Wait until the entry with the given index has been applied."""
        if index > applied:
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._confirmed.append((index, waiter))
            await waiter

    def on_applied(self, applied: int) -> None:
        """Wake the read requests that were waiting for log entries that have now been applied."""
        if self._confirmed:
            confirmed, self._confirmed = self._confirmed, []
            for index, waiter in confirmed:
                if waiter.done():
                    continue
                if index > applied:
                    self._confirmed.append((index, waiter))
                else:
                    waiter.set_result(None)

    def give_up(self, why: str) -> None:
        """Fail all pending reads with a `Redirect`."""
        waiters = [*self._unconfirmed.values(), *(waiter for _, waiter in self._confirmed)]
        self._unconfirmed, self._confirmed = {}, []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_exception(rpcfw.Redirect(message=why, retry_after_s=0.1))
