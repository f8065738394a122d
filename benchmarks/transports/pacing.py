"""Paces and counts one-way calls, in the same way for rpcfw and for bare sockets.

A sender that never waits overflows the server's UDP buffer, and its rate then includes lost calls. Here, the server
acknowledges handled calls over a separate connection, and only those count.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import cast

from benchmarks.drive import WARM_UP_S, Meter
from benchmarks.subject import Sample

IN_FLIGHT = 64
BURST = IN_FLIGHT // 2
"""The number of calls per acknowledgement. The client sends one burst while the server handles another."""
LOST_AFTER_S = 0.05
_READY = b"r"
_ACKNOWLEDGEMENT = b"\0"


class Counter(asyncio.Protocol):
    """The server's side, which writes one byte for every `BURST` handled calls."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._count = 0
        self._transport.write(_READY)

    def add(self) -> None:
        """Count one handled call."""
        self._count += 1
        if self._count == BURST:
            self._count = 0
            self._transport.write(_ACKNOWLEDGEMENT)


class Pacer(asyncio.Protocol):
    """The client's side, which allows `IN_FLIGHT` unacknowledged calls."""

    def __init__(self) -> None:
        self.handled = 0
        self._in_flight = 0
        self._acknowledged = asyncio.Event()

    def data_received(self, data: bytes) -> None:
        calls = data.count(_ACKNOWLEDGEMENT) * BURST
        self.handled += calls
        self._in_flight = max(0, self._in_flight - calls)
        self._acknowledged.set()

    async def admit_burst(self) -> None:
        """Wait until the next burst may be sent."""
        await self._wait_for_at_most(IN_FLIGHT - BURST)
        self._in_flight += BURST

    async def measure(self, send_burst: Callable[[], Awaitable[None]], seconds: float) -> Sample:
        """Send bursts after a warm-up, and return a sample of the calls that the server handled."""
        await self._acknowledged.wait()  # until the counter is ready
        await self._send(send_burst, WARM_UP_S)
        return await self._send(send_burst, seconds)

    async def _send(self, send_burst: Callable[[], Awaitable[None]], seconds: float) -> Sample:
        before = self.handled
        meter = Meter()
        while meter.elapsed_s < seconds:
            await self.admit_burst()
            await send_burst()
        await self._wait_for_at_most(0)
        return meter.sample(self.handled - before)

    async def _wait_for_at_most(self, calls: int) -> None:
        while self._in_flight > calls:
            self._acknowledged.clear()
            try:
                async with asyncio.timeout(LOST_AFTER_S):
                    await self._acknowledged.wait()
            except TimeoutError:
                self._in_flight = 0
