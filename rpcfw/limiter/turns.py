"""Detects an event loop that is overloaded by CPU-bound handlers, and decides which calls to reject.

CPU-bound handlers run one at a time, so their latency does not rise. Under overload, the loop reads all pending calls,
processes them in one long iteration (a turn), and then finds more. A single burst also causes a long iteration, so only
a series of them counts as overload. During overload, calls that have waited too long are rejected.

Based on Nichols and Jacobson, "Controlling Queue Delay" (2012), and Maurer, "Fail at Scale" (2015).
"""

import asyncio
import contextvars

_SHARE = 0.1
"""Weight of the newest sample in the moving average of the processing time per call."""
_SHORT = 0.5
"""An iteration that takes at most this fraction of `target_s` ends the overload."""
_IDLE_S = 0.001
"""The event loop is no longer considered overloaded if no call arrives for this many seconds."""
_LEAST_CALLS = 2
"""A call is never rejected as late if its delay is at most this multiple of the average processing time."""


class Turns:
    """Detects overload by measuring how long each event loop iteration takes while calls are being started.

    Args:
        target_s: During overload, calls must start within this many seconds of the start of an iteration.
        interval_s: The loop is overloaded if no iteration within this time was shorter than half of `target_s`.
    """

    __slots__ = (
        "_busy_since",
        "_calls_started",
        "_context",
        "_idle_timer",
        "_interval_s",
        "_loop",
        "_mean_call_s",
        "_target_s",
        "_turn_began_at",
    )

    def __init__(self, target_s: float, interval_s: float) -> None:
        self._target_s = target_s
        self._interval_s = interval_s
        self._loop: asyncio.AbstractEventLoop | None = None  # set while measuring
        self._idle_timer: asyncio.TimerHandle | None = None  # set after an iteration without calls
        self._context = contextvars.Context()  # empty, to avoid keeping a call's context alive
        self._turn_began_at = 0.0
        self._busy_since = 0.0
        self._calls_started = 0
        self._mean_call_s = 0.0

    def enter(self, loop: asyncio.AbstractEventLoop, now: float, tolerance: float = 1.0) -> bool:
        """Return `True` if a call may start, or `False` if it has waited too long on an overloaded event loop.

        Args:
            loop: The running event loop.
            now: The current event loop time.
            tolerance: A factor applied to `target_s` and `interval_s` for this call.
        """
        if loop is not self._loop:  # the first call of a busy period
            self._loop, self._busy_since, self._idle_timer = loop, now, None
            self._begin_turn(now)
        elif self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None
            self._begin_turn(now)
        # The loop is overloaded if it was already busy for the whole interval when this iteration began. The current
        # iteration does not count, because it may be the first after a pause and contain just one slow call.
        elif self._turn_began_at - self._busy_since > self._interval_s * tolerance:
            late_s = now - self._turn_began_at
            if late_s > self._target_s * tolerance and late_s > _LEAST_CALLS * self._mean_call_s:
                return False
        self._calls_started += 1
        return True

    def late_s(self, now: float) -> float:
        """Return the duration of the current event loop iteration so far."""
        return now - self._turn_began_at if self._loop is not None else 0.0

    def _begin_turn(self, now: float) -> None:
        assert self._loop is not None
        self._turn_began_at, self._calls_started = now, 0
        self._loop.call_soon(self._end_turn, context=self._context)

    def _end_turn(self) -> None:
        """Measure the duration of the previous event loop iteration.

        A short iteration means that the loop is no longer overloaded.
        """
        loop = self._loop
        assert loop is not None
        now = loop.time()
        length_s = now - self._turn_began_at
        # An iteration without calls does not end the overload at once, because more calls may be about to arrive.
        if not self._calls_started:
            self._idle_timer = loop.call_later(_IDLE_S, self._reset, context=self._context)
        elif length_s <= self._target_s * _SHORT:
            self._reset()
        else:
            call_s, mean_s = length_s / self._calls_started, self._mean_call_s
            self._mean_call_s = mean_s + _SHARE * (call_s - mean_s) if mean_s else call_s
            self._begin_turn(now)

    def _reset(self) -> None:
        self._loop = self._idle_timer = None
