"""Spreads requests over time. If thousands start at once, they all time out while they wait for the CPU."""

import asyncio

_BATCH = 10
"""The number of tasks that proceed together. Timers are too coarse to space out single tasks."""


class Pace:
    """Lets at most `per_s` tasks proceed per second, in order of arrival.

    Unlike a token bucket, it never catches up, so a busy event loop lowers the rate.
    """

    def __init__(self, per_s: float) -> None:
        self._interval_s = _BATCH / per_s
        self._queue = asyncio.Lock()
        self._left = 0
        self._next_batch_at = 0.0
        self.waited_s = 0.0
        """How long the task that proceeded last had to wait."""

    async def wait(self) -> None:
        """Wait for this task's turn."""
        loop = asyncio.get_running_loop()
        arrived_at = loop.time()
        async with self._queue:
            if not self._left:
                await asyncio.sleep(self._next_batch_at - loop.time())
                self._next_batch_at = loop.time() + self._interval_s
                self._left = _BATCH
            self._left -= 1
        self.waited_s = loop.time() - arrived_at
