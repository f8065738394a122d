"""Stall detection, which finds unresponsive peers without mistaking a pause of this process for a peer failure.

Missed heartbeats take seconds to reveal a dead peer, and a hung process would receive calls until then. A peer with
calls in progress is therefore pinged as soon as it goes silent. If it does not answer, it is marked as stalled, and
calls go to other nodes until it responds. The `known_nodes` module handles the peer's pending calls.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
from collections.abc import Callable

LOOK_S = 0.2
"""The interval between checks of all peers, in seconds."""
ASK_AFTER_S = 0.2
"""How long a peer with calls in progress may be silent before it is pinged."""
PATIENCE_S = 0.4
"""How long a ping may go unanswered. This is extended for peers that were recently slower."""
_MAX_PATIENCE_S = 2.0
_DECAY = 0.8
"""The decay factor applied to the slowest response time after each faster response."""
_PUNCTUAL_S = 0.01
"""A timer that fires more than this late indicates a pause."""


class Silence:
    """Detects an unresponsive server by tracking when it last sent data and whether it answers pings.

    The methods take the current time as an argument, in seconds.

    Attributes:
        stalled: whether a ping timed out and nothing has been received since.
    """

    __slots__ = ("_asked_at", "_excused", "_heard_at", "_is_early", "_pinged_at", "_slowest_s", "stalled")

    def __init__(self) -> None:
        self.stalled = False
        self._asked_at = math.inf  # when the oldest unanswered ping was sent
        self._pinged_at = -math.inf  # when the last ping was sent
        self._is_early = False  # the last ping was sooner than the peer allows
        self._slowest_s = 0.0  # the slowest recent response
        self._heard_at = -math.inf
        self._excused = 0.0  # time since `_heard_at` during which this process was paused

    def pinged(self, now: float, least_s: float) -> None:
        """Record that a ping was sent. `least_s` is the minimum interval between pings that the peer allows."""
        self._is_early = now - self._pinged_at < least_s
        self._pinged_at = now
        self._asked_at = min(self._asked_at, now)

    def may_ping(self, now: float, least_s: float) -> bool:
        """Return whether another ping may be sent now.

        A ping may be sent sooner than the minimum interval `least_s`, but not twice in a row.
        """
        return not self._is_early or now - self._pinged_at >= least_s

    def heard(self, at: float) -> float:
        """Record that the server last sent data at the time `at`, and return the time to measure its silence from.

        The result is `at` plus any time that the client process has since spent paused, when it could not read data.
        """
        if at != self._heard_at:
            self._heard_at, self._excused = at, 0.0
        return at + self._excused

    def look(self, now: float, heard_at: float, late_s: float, *, owes: bool) -> bool:
        """Mark the server as `stalled` if a ping has timed out, and return whether to send it a new ping.

        Args:
            now: the current time.
            heard_at: when data was last received from the peer.
            late_s: the length of the pause, if this process was just paused and could not read responses.
            owes: whether the peer has calls in progress.
        """
        self.heard(heard_at)
        if late_s and heard_at <= now - late_s:
            self._excused += late_s
            self._asked_at += late_s
        if heard_at >= self._asked_at:
            took_s = heard_at - self._asked_at
            self._slowest_s = max(took_s if took_s > LOOK_S else 0.0, self._slowest_s * _DECAY)
            self._asked_at = math.inf
        if self._asked_at == math.inf:
            self.stalled = False
            return owes and now - heard_at - self._excused >= ASK_AFTER_S
        patience_s = min(_MAX_PATIENCE_S, max(PATIENCE_S, 2 * self._slowest_s))
        self.stalled = self.stalled or now - self._asked_at >= patience_s
        return False


class SilenceWatch:
    """A timer that runs the check for unresponsive servers (the `look` callback) five times per second.

    The callback receives the current time and, if this process was just paused, the length of the pause.

    After a pause, this timer runs before the delayed tasks, so they can take the pause into account.
    """

    def __init__(self, look: Callable[[float, float], None]) -> None:
        self._look = look
        self._timer: asyncio.TimerHandle | None = None

    def start(self, context: contextvars.Context) -> None:
        """Start the timer in `context`, unless it is already running."""
        if self._timer is None:
            self._wait(asyncio.get_running_loop(), context)

    def close(self) -> None:
        """Stop the timer."""
        if self._timer is not None:
            self._timer.cancel()

    def _wait(self, loop: asyncio.AbstractEventLoop, context: contextvars.Context) -> None:
        due = loop.time() + LOOK_S
        self._timer = loop.call_at(due, self._due, loop, due, context, context=context)

    def _due(self, loop: asyncio.AbstractEventLoop, due: float, context: contextvars.Context) -> None:
        now = loop.time()
        self._wait(loop, context)
        self._look(now, now - due if now - due > _PUNCTUAL_S else 0.0)
