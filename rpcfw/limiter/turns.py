"""Turns: detects an event loop that is overloaded by handlers that compute on it, and which calls to refuse.

Such handlers run one after the other, so their latency does not rise. Under overload the loop reads all calls that have
come, works them off in one long turn, and finds more. A single burst also makes a long turn, so only a series of long
turns counts as overload. Then calls may wait for a short time only, and the rest is refused. After Nichols and
Jacobson, "Controlling Queue Delay" (2012), as applied to servers by Maurer, "Fail at Scale" (2015).
"""

from __future__ import annotations

import asyncio
import contextvars

_SHARE = 0.1
"""Weight of the newest turn in the average."""
_SHORT = 0.5
_PAUSE_S = 0.001
"""When no call has come in this time, the loop has caught up."""
_LEAST_CALLS = 2
"""A turn may always last as long as this number of calls."""


class Turns:
    """Measures the turns of the running loop in which calls begin, while these are long.

    Args:
        target_s: under overload, calls may begin this long after the start of a turn.
        interval_s: overload means that no turn was shorter than half of `target_s` in this time.
    """

    __slots__ = (
        "_began_at",
        "_begun",
        "_call_s",
        "_context",
        "_interval_s",
        "_loop",
        "_pause",
        "_short_at",
        "_target_s",
    )

    def __init__(self, target_s: float, interval_s: float) -> None:
        self._target_s = target_s
        self._interval_s = interval_s
        self._loop: asyncio.AbstractEventLoop | None = None  # while it measures
        self._pause: asyncio.TimerHandle | None = None  # after a turn without calls
        self._context = contextvars.Context()  # an empty one, since a call's would be kept alive
        self._began_at = 0.0
        self._short_at = 0.0
        self._begun = 0
        self._call_s = 0.0

    def enter(self, loop: asyncio.AbstractEventLoop, now: float, tolerance: float = 1.0) -> bool:
        """Whether a call may begin.

        Args:
            loop: the running one.
            now: its time.
            tolerance: both times are multiplied by this for the call.
        """
        if loop is not self._loop:
            self._loop, self._short_at, self._pause = loop, now, None
            self._begin(now)
        elif self._pause is not None:
            self._pause.cancel()
            self._pause = None
            self._begin(now)
        elif self._began_at - self._short_at > self._interval_s * tolerance:
            # The present turn does not count: it may be the first after a pause, and long because of a single call.
            late_s = now - self._began_at
            if late_s > self._target_s * tolerance and late_s > _LEAST_CALLS * self._call_s:
                return False
        self._begun += 1
        return True

    def late_s(self, now: float) -> float:
        """How long the present turn has lasted."""
        return now - self._began_at if self._loop is not None else 0.0

    def _begin(self, now: float) -> None:
        assert self._loop is not None
        self._began_at, self._begun = now, 0
        self._loop.call_soon(self._turn, context=self._context)

    def _turn(self) -> None:
        """The next turn begins."""
        loop = self._loop
        assert loop is not None
        now = loop.time()
        length_s = now - self._began_at
        if not self._begun:  # the callers may not have had their turn yet
            self._pause = loop.call_later(_PAUSE_S, self._rest, context=self._context)
        elif length_s <= self._target_s * _SHORT:
            self._rest()
        else:
            call_s, known_s = length_s / self._begun, self._call_s
            self._call_s = known_s + _SHARE * (call_s - known_s) if known_s else call_s
            self._begin(now)

    def _rest(self) -> None:
        self._loop = self._pause = None
