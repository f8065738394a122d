"""Timeouts for waiting on a peer, which a blocked event loop does not use up.

While this process computes or is paused, it neither sends nor reads, so an ordinary timer would blame the peer.
"""

import asyncio
import contextlib
import contextvars
from collections.abc import AsyncIterator, Callable

_HANDSHAKE_STEPS = 16
"""More than the number of loop iterations that a connection needs for its handshake."""


class PeerTimer:
    """Runs a callback after a delay that passes in small steps. A pause of any length counts as at most one step."""

    __slots__ = ("_callback", "_step_s", "_timer")

    def __init__(
        self,
        delay_s: float,
        callback: Callable[[], object],
        context: contextvars.Context | None = None,
        *,
        steps: int = _HANDSHAKE_STEPS,
    ) -> None:
        self._callback = callback
        self._step_s = delay_s / steps
        self._timer = asyncio.get_running_loop().call_later(
            self._step_s, self._step, steps - 1, context=context
        )

    def cancel(self) -> None:
        """Stop the timer."""
        self._timer.cancel()

    def _step(self, steps_left: int) -> None:
        if steps_left:
            self._timer = asyncio.get_running_loop().call_later(self._step_s, self._step, steps_left - 1)
        else:
            self._callback()


@contextlib.asynccontextmanager
async def peer_timeout(delay_s: float | None) -> AsyncIterator[None]:
    """Limit the duration of a block as `asyncio.timeout` does, but measure it with a `PeerTimer`."""
    if delay_s is None:
        yield
        return
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(None) as timeout:
        timer = PeerTimer(delay_s, lambda: timeout.reschedule(loop.time()))
        try:
            yield
        finally:
            timer.cancel()
