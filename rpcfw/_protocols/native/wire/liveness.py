"""Keepalive logic that uses pings to determine whether a peer is still reachable.

This module detects half-open connections, and peers that ping too often (like gRPC's keepalive enforcement). It
performs no I/O: the caller supplies the current time, sends the pings and closes the connection.
"""

import enum
import math

_LATE = 0.1
"""If a check is late by more than this fraction of the timeout, this process is assumed to have been paused."""
_MAX_LATE_CHECKS = 3
"""The maximum number of times in a row that the ping timeout is restarted because the keepalive timer fired late.

Without a limit, an overloaded event loop would never detect a lost peer.
"""

SLOWER = 1.02
"""The safety factor for a peer's minimum ping interval, since network jitter may bring two pings closer together."""


class Verdict(enum.Enum):
    """The result of a keepalive check: do nothing, ping the peer, or treat the connection as lost."""

    QUIET = "quiet"
    PING = "ping"
    LOST = "lost"


class Liveness:
    """Decides when to ping a peer and when to consider it lost.

    Args:
        interval_s: how long the peer may be silent before it is pinged. `math.inf` disables pings.
        timeout_s: how long a ping may go unanswered before the peer is considered lost.
        now: the current time in seconds.
    """

    def __init__(self, interval_s: float, timeout_s: float, now: float) -> None:
        self.interval_s = interval_s
        self.timeout_s = timeout_s
        self._heard_at = now
        self._pinged_at = math.inf
        self._late_checks = 0
        self.round_trip_s = math.nan

    def ping_no_more_than(self, every_s: float) -> None:
        """Increase the ping interval to at least `every_s` seconds, the minimum that the peer allows."""
        self.interval_s = max(self.interval_s, every_s * SLOWER)

    def heard(self, at: float) -> None:
        """Record when data was last received. It is safe to call this late or repeatedly."""
        self._heard_at = max(at, self._heard_at)
        if at >= self._pinged_at:
            self.round_trip_s = at - self._pinged_at
            self._pinged_at, self._late_checks = math.inf, 0

    def postpone(self, at: float) -> None:
        """Start the timeout of an unanswered ping no earlier than `at`, because the ping was still on its way."""
        self._pinged_at = max(self._pinged_at, at)

    def look(self, now: float) -> Verdict:
        """Return whether to ping the peer, treat the connection as lost, or do nothing.

        If the result is `Verdict.PING`, the caller must send a ping, because the ping timeout starts now.

        If the check is very late, this process was paused and could not read a response, so the peer is pinged again.
        """
        if self._pinged_at != math.inf:
            late_s = now - self.next_check()
            if late_s > _LATE * self.timeout_s and self._late_checks < _MAX_LATE_CHECKS:
                self._late_checks += 1
                self._pinged_at = now
                return Verdict.PING
            return Verdict.LOST if late_s >= 0 else Verdict.QUIET
        # The timer fires at `next_check()`, so compare with exactly that value. Because of rounding, the test `now -
        # self._heard_at >= self.interval_s` could be false each time the timer fires.
        if now >= self.next_check():
            self._pinged_at = now
            return Verdict.PING
        return Verdict.QUIET

    def next_check(self) -> float:
        """Return the time of the next keepalive check, or `math.inf` if none is needed."""
        if self._pinged_at != math.inf:
            return self._pinged_at + self.timeout_s
        return self._heard_at + self.interval_s


class PingGuard:
    """Detects a peer that sends keepalive pings more often than allowed.

    Args:
        min_interval_s: the minimum interval between two pings.
        strikes: the number of consecutive early pings to tolerate before the peer is disconnected.
    """

    def __init__(self, min_interval_s: float, strikes: int = 10) -> None:
        self.min_interval_s = min_interval_s
        self.strikes = strikes
        self._last = -math.inf
        self._early = 0

    def ping(self, now: float) -> bool:
        """Record a ping. Returns False if the peer has pinged too often."""
        self._early = self._early + 1 if now - self._last < self.min_interval_s else 0
        self._last = now
        return self._early <= self.strikes
