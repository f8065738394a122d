"""How a server ends without losing a call: it leaves its registries, waits for calls to end, and cuts off the rest.

`Server._end` takes these steps in order. After the first it stops listening and tells its clients to leave; after the
last it closes the lifespan.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Literal

from rpcfw._core.text.logs import get_logger
from rpcfw._protocols.dispatcher import Dispatcher, ServerProtocol
from rpcfw._protocols.native.datagram import Datagrams
from rpcfw._protocols.native.server.connections import ServerConnections

logger = get_logger("rpcfw")

PARTING_S = 2.0
"""How long a drain waits for registries to take a server off their lists."""
ENDING_S = 1.0
"""How long handlers may take to end once they are cancelled, and links to deliver their last bytes."""


class Drain:
    """The end of one server.

    Args:
        dispatcher: runs the calls.
        connections: of its clients.
        datagrams: what comes without a connection.
        protocols: those that it serves beside rpcfw's own.

    Attributes:
        before: hooks that run while the server still takes calls, such as to leave a registry or hand over leadership.
        cut: set it to end all waits at once.
    """

    def __init__(
        self,
        dispatcher: Dispatcher,
        connections: ServerConnections,
        datagrams: Datagrams,
        protocols: Sequence[ServerProtocol],
    ) -> None:
        self._dispatcher = dispatcher
        self._connections = connections
        self._datagrams = datagrams
        self._protocols = protocols
        self.before: list[Callable[[], Awaitable[None]]] = []
        self.cut = asyncio.Event()

    async def run_hooks(self, timeout_s: float) -> None:
        """Run the hooks of `before` together, and cancel those that take longer than the timeout."""
        leaving = asyncio.gather(*(leave() for leave in self.before), return_exceptions=True)
        cut = asyncio.ensure_future(self.cut.wait())
        either: list[asyncio.Future[Any]] = [leaving, cut]
        try:
            await asyncio.wait(either, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            cut.cancel()
        if not leaving.done():
            leaving.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await leaving
            if not self.cut.is_set():
                logger.warning(
                    "leaving a registry, or another step before the drain, took over %g s", timeout_s
                )
            return
        for outcome in leaving.result():
            if isinstance(outcome, Exception):
                logger.warning("before the drain: %s", outcome)

    async def wait_for_calls(self, grace_s: float) -> None:
        """Wait until clients have left, and all protocols are drained; no longer than the grace."""
        waiting = [asyncio.ensure_future(event) for event in (self._all_ended(), self.cut.wait())]
        try:
            await asyncio.wait(waiting, timeout=grace_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in waiting:
                task.cancel()

    async def cut_off(self) -> None:
        """Cancel the handlers that still run, and close all links."""
        self._datagrams.close()
        connections = self._connections.cut_off()
        self._dispatcher.cut_off()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(ENDING_S):
                await self._connections.emptied()
                await asyncio.gather(*(connection.session.wait_closed() for connection in connections))
                await self._dispatcher.idle()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(ENDING_S):
                await self._end_protocols("close")
        await self._connections.wait_closed()

    async def _all_ended(self) -> None:
        await self._end_protocols("drain")
        while self._connections or self._dispatcher.is_busy:
            await self._connections.emptied()
            await self._dispatcher.idle()

    async def _end_protocols(self, how: Literal["drain", "close"]) -> None:
        ending = [getattr(protocol, how)() for protocol in self._protocols]
        outcomes = await asyncio.gather(*ending, return_exceptions=True)
        for protocol, outcome in zip(self._protocols, outcomes, strict=True):
            if isinstance(outcome, Exception):
                logger.error("%r failed to %s", protocol, how, exc_info=outcome)
