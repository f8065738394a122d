"""Finds peers that have stalled, by their silence, and tells that from a pause of this process.

Missed heartbeats show only after seconds that a peer is gone, and until then a process that hangs would get calls. So a
peer with calls in progress is pinged as soon as it is silent. One that leaves the ping unanswered has stalled: calls
go to other nodes until it says something. What becomes of its calls is decided in `known_nodes`.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
from collections.abc import Callable

LOOK_S = 0.2
"""Seconds between two looks at all peers."""
ASK_AFTER_S = 0.2
"""A peer with calls in progress is pinged after this much silence."""
PATIENCE_S = 0.4
"""A ping may stay unanswered for this time, unless the peer has been slower lately."""
_MAX_PATIENCE_S = 2.0
_FADES = 0.8
"""What is left of the slowest answer after each quicker one."""
_PUNCTUAL_S = 0.01
"""A timer that is later than this was held up."""


class Silence:
    """The silence of one connected peer. No clock: the time is passed in, in seconds.

    Attributes:
        stalled: it has left a ping unanswered, and said nothing since.
    """

    __slots__ = ("_asked_at", "_excused", "_heard_at", "_is_early", "_pinged_at", "_slowest_s", "stalled")

    def __init__(self) -> None:
        self.stalled = False
        self._asked_at = math.inf  # when the first ping was sent that is unanswered
        self._pinged_at = -math.inf  # when any was sent last
        self._is_early = False  # it came sooner than the peer permits
        self._slowest_s = 0.0  # of its answers lately
        self._heard_at = -math.inf
        self._excused = 0.0  # of the silence since then, what this process did not run

    def pinged(self, now: float, least_s: float) -> None:
        """A ping is sent, to a peer that permits one in `least_s` seconds."""
        self._is_early = now - self._pinged_at < least_s
        self._pinged_at = now
        self._asked_at = min(self._asked_at, now)

    def may_ping(self, now: float, least_s: float) -> bool:
        """Whether another ping is allowed: one may come early, but not two in a row."""
        return not self._is_early or now - self._pinged_at >= least_s

    def heard(self, at: float) -> float:
        """The peer said something last at that time. Returns it, later by what this process has not run since."""
        if at != self._heard_at:
            self._heard_at, self._excused = at, 0.0
        return at + self._excused

    def look(self, now: float, heard_at: float, late_s: float, *, owes: bool) -> bool:
        """Update `stalled`. Returns whether to ping the peer.

        Args:
            now: the present time.
            heard_at: when it said something last.
            late_s: for how long this process has not run just now; no answer could be read in that time.
            owes: whether it has calls in progress.
        """
        self.heard(heard_at)
        if late_s and heard_at <= now - late_s:
            self._excused += late_s
            self._asked_at += late_s
        if heard_at >= self._asked_at:
            took_s = heard_at - self._asked_at
            self._slowest_s = max(took_s if took_s > LOOK_S else 0.0, self._slowest_s * _FADES)
            self._asked_at = math.inf
        if self._asked_at == math.inf:
            self.stalled = False
            return owes and now - heard_at - self._excused >= ASK_AFTER_S
        patience_s = min(_MAX_PATIENCE_S, max(PATIENCE_S, 2 * self._slowest_s))
        self.stalled = self.stalled or now - self._asked_at >= patience_s
        return False


class SilenceWatch:
    """Calls `look` five times a second, with the time and for how long this process has not run just before.

    Its timer runs before any task that a late loop has to catch up with, so these know of a pause already.
    """

    def __init__(self, look: Callable[[float, float], None]) -> None:
        self._look = look
        self._timer: asyncio.TimerHandle | None = None

    def start(self, context: contextvars.Context) -> None:
        """Begin, in this context, unless it has begun."""
        if self._timer is None:
            self._wait(asyncio.get_running_loop(), context)

    def close(self) -> None:
        """End it."""
        if self._timer is not None:
            self._timer.cancel()

    def _wait(self, loop: asyncio.AbstractEventLoop, context: contextvars.Context) -> None:
        due = loop.time() + LOOK_S
        self._timer = loop.call_at(due, self._due, loop, due, context, context=context)

    def _due(self, loop: asyncio.AbstractEventLoop, due: float, context: contextvars.Context) -> None:
        now = loop.time()
        self._wait(loop, context)
        self._look(now, now - due if now - due > _PUNCTUAL_S else 0.0)
