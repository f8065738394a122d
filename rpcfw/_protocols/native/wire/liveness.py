"""Tells whether the peer of a connection is alive, by its answers to pings. The time is passed in.

It detects half-open connections, where pings stay unanswered, and peers that ping too often (as gRPC's keepalive
enforcement does). It only decides; the connection sends and closes.
"""

from __future__ import annotations

import enum
import math

_LATE = 0.1
"""A look that is late by more than this share of the timeout says that this side did not run, and heard nothing."""
_EXCUSES = 3
"""The number of late looks in a row that are excused, so that a loop which is always late still finds a lost peer."""

SLOWER = 1.02
"""Pings are sent this much more slowly than a peer permits, as the network may bring two of them closer together."""


class Verdict(enum.Enum):
    """What to do at a look at the clock."""

    QUIET = "quiet"
    PING = "ping"
    LOST = "lost"


class Liveness:
    """Decides when to ping and when to give up.

    Args:
        interval_s: ping after this time without a byte from the peer; `math.inf` for never.
        timeout_s: the peer is lost when a ping stays unanswered this long.
        now: the present time in seconds.
    """

    def __init__(self, interval_s: float, timeout_s: float, now: float) -> None:
        self.interval_s = interval_s
        self.timeout_s = timeout_s
        self._heard_at = now
        self._pinged_at = math.inf
        self._excuses = 0
        self.round_trip_s = math.nan

    def ping_no_more_than(self, every_s: float) -> None:
        """The peer permits one ping in `every_s` seconds: ping it no sooner than that."""
        self.interval_s = max(self.interval_s, every_s * SLOWER)

    def heard(self, at: float) -> None:
        """Bytes came last at that time: the peer lived then, whatever they say. May be told late, and again."""
        self._heard_at = max(at, self._heard_at)
        if at >= self._pinged_at:
            self.round_trip_s = at - self._pinged_at
            self._pinged_at, self._excuses = math.inf, 0

    def look(self, now: float) -> Verdict:
        """What to do now. After PING the caller sends one; time out runs from here.

        A look that comes much too late follows a pause of this side, in which no answer could be read: it asks again.
        """
        if self._pinged_at != math.inf:
            late_s = now - self.next_look()
            if late_s > _LATE * self.timeout_s and self._excuses < _EXCUSES:
                self._excuses += 1
                self._pinged_at = now
                return Verdict.PING
            return Verdict.LOST if late_s >= 0 else Verdict.QUIET
        # compared with the same sum, as a difference may be rounded down each time
        if now >= self.next_look():
            self._pinged_at = now
            return Verdict.PING
        return Verdict.QUIET

    def next_look(self) -> float:
        """When to look again; `math.inf` for never."""
        if self._pinged_at != math.inf:
            return self._pinged_at + self.timeout_s
        return self._heard_at + self.interval_s


class PingGuard:
    """Counts pings that come sooner than allowed.

    Args:
        min_interval_s: shortest time between two pings of a well-behaved peer.
        strikes: how many may come sooner before the peer is told to go away.
    """

    def __init__(self, min_interval_s: float, strikes: int = 10) -> None:
        self.min_interval_s = min_interval_s
        self.strikes = strikes
        self._last = -math.inf
        self._early = 0

    def ping(self, now: float) -> bool:
        """A ping came; False when the peer has pinged too often."""
        self._early = self._early + 1 if now - self._last < self.min_interval_s else 0
        self._last = now
        return self._early <= self.strikes
