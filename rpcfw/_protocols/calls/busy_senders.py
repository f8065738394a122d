"""Keeps one-way calls flowing if their caller does synchronous work between them.

A one-way call normally returns without suspending. In a loop of them, the event loop would therefore neither write the
requests, nor read that the server is shutting down.
"""

import asyncio
import math
import weakref

from rpcfw._core.runtime.clock import CLOCK_STEP_S

BURST_GAP_S = 1.5 * CLOCK_STEP_S
"""A longer gap between two calls is a pause. One step of uvloop's clock also occurs in a tight loop."""
_CHECK_INTERVAL_S = 0.25


class SenderPace:
    """Follows the one-way calls of one event loop, on all of its connections.

    Attributes:
        sent_at: When the latest request was sent.
        burst_began_at: When the first request after the latest pause was sent.
        check_at: The loop time from which a one-way call must await `yield_if_held`.
    """

    __slots__ = ("_is_held", "burst_began_at", "check_at", "sent_at")

    def __init__(self) -> None:
        self.sent_at = self.burst_began_at = self.check_at = -math.inf
        self._is_held = False

    def must_write(self, now: float, previous_at: float) -> bool:
        """Record a request, and return whether it is the first on its connection since a pause.

        Its caller may block next. The later requests of a burst share their writes, even if it covers many connections.
        The native client inlines this method.

        Args:
            now: The loop time.
            previous_at: When the connection's previous one-way request was sent.
        """
        if now - self.sent_at > BURST_GAP_S:
            self.burst_began_at = now
        self.sent_at = now
        return previous_at < self.burst_began_at

    async def yield_if_held(self, now: float) -> None:
        """Let the event loop read, if it has had no iteration since the previous check.

        Other callers never suspend, so that two broadcasts reach all subscribers in the same order. Call this after
        the request is sent, or the calls of other tasks could overtake it.
        """
        self.check_at = now + _CHECK_INTERVAL_S
        if self._is_held:
            await asyncio.sleep(0)  # the loop polls its sockets, but resumes this task before it reads them
            await asyncio.sleep(0)
        self._is_held = True
        asyncio.get_running_loop().call_soon(self._release)

    def _release(self) -> None:
        self._is_held = False


_paces = weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, SenderPace]()


def pace_of(loop: asyncio.AbstractEventLoop) -> SenderPace:
    """Return the `SenderPace` that the connections of an event loop share."""
    return _paces.setdefault(loop, SenderPace())
