"""The messages of a load, the checks of what arrives, and the counters that its processes share."""

import asyncio
import multiprocessing
import random
from collections.abc import AsyncIterator, Callable

from benchmarks.regressions.loads.grid import Load

FORK = multiprocessing.get_context("fork")
MESSAGES = 3
"""Calls and streams cycle through this many messages. The first byte of each one is its number."""
_BUDGET_BYTES = 100_000_000
"""About 0.1 s of work. Each call and each item also counts as a fixed number of bytes."""
_CALL_COST_BYTES = 60_000
_ITEM_COST_BYTES = 5000
_LARGEST_READ_BYTES = 2_000_000
_ERROR_BYTES = 160
_SLOW_PAUSE_S = 0.03


def _do_nothing() -> None:
    pass


class Traffic:
    """The traffic of one run. Create it before forking the server and the client."""

    def __init__(self, load: Load) -> None:
        self.load = load
        self.calls = _call_count(load)
        self.items = _items_per_call(load)
        self.messages = [_message(number, load.message_bytes) for number in range(MESSAGES)]
        self._cycle = b"".join(self.messages) * (2 + _LARGEST_READ_BYTES // load.message_bytes)
        self.port = FORK.RawValue("i")
        self.completed = FORK.RawValue("i")
        self.corrupt = FORK.RawValue("i")
        self.last_error = FORK.RawArray("c", _ERROR_BYTES)
        self.arrived = FORK.Semaphore(0)
        self.proceed = FORK.Semaphore(0)

    def checkpoint(self) -> None:
        """Block the client before or after its calls, so that its usage can be read."""
        self.arrived.release()
        self.proceed.acquire()

    def record_error(self, error: Exception) -> None:
        self.last_error.value = repr(error).encode()[: _ERROR_BYTES - 1]

    async def receive(self, data: bytes, offset: int) -> int:
        """Check data against the cycle of messages, and return its size. A slow consumer pauses after a message."""
        size = self.load.message_bytes
        if not self._cycle.startswith(data, offset % (MESSAGES * size)):
            self.corrupt.value += 1
        if self.load.consumer == "slow" and offset % size + len(data) >= size:
            await asyncio.sleep(_SLOW_PAUSE_S)
        return len(data)

    async def produce(self, first: int, halfway: Callable[[], None] = _do_nothing) -> AsyncIterator[bytes]:
        """Yield the messages of a stream."""
        for index in range(self.items):
            if index == self.items // 2:
                halfway()
            yield self.messages[(first + index) % MESSAGES]

    async def consume(self, parts: AsyncIterator[bytes], halfway: Callable[[], None] = _do_nothing) -> int:
        """Check a stream, which HTTP can split anywhere, and return its size."""
        middle = self.items // 2 * self.load.message_bytes
        start = 0
        total = 0
        async for part in parts:
            if total == 0:
                start = part[0] * self.load.message_bytes
            before = total
            total += await self.receive(part, start + total)
            if before < middle <= total:
                halfway()
        return total


def _message(number: int, size: int) -> bytes:
    return bytes([number]) + random.Random(number).randbytes(size - 1)


def _call_count(load: Load) -> int:
    if load.is_stream or load.peer or load.has_slow_link:
        return load.concurrency
    return max(load.concurrency, _BUDGET_BYTES // (load.message_bytes + _CALL_COST_BYTES))


def _items_per_call(load: Load) -> int:
    if not load.is_stream:
        return 1
    if load.peer:
        return 2
    total = _BUDGET_BYTES // (load.message_bytes + _ITEM_COST_BYTES)
    return max(2, total // load.concurrency)
