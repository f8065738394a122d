"""A detector with a fixed timeout: the node counts as lost after a number of missed heartbeats."""

from __future__ import annotations

import math

_MISSED = 3
_BELOW_ONE = math.nextafter(1.0, 0.0)


class HeartbeatTimeout:
    """Suspicion grows linearly, and reaches 1 when `max_missed_heartbeats` intervals have passed since the last
    heartbeat.

    So a loss is always detected after the same time, however regular the heartbeats were.

    Args:
        interval_s: seconds between two heartbeats.
        max_missed_heartbeats: number of intervals without a heartbeat after which the node counts as lost; at least 1.
        misses: its older name.
    """

    __slots__ = ("_deadline", "_heard_at", "_span_s")

    def __init__(
        self, interval_s: float, max_missed_heartbeats: int = _MISSED, *, misses: int | None = None
    ) -> None:
        if misses is not None:
            if max_missed_heartbeats not in (_MISSED, misses):
                raise TypeError(
                    f"HeartbeatTimeout() got max_missed_heartbeats and misses={misses!r}, which is its older name: "
                    "leave misses out"
                )
            max_missed_heartbeats = misses
        if not 0 < interval_s < math.inf:
            raise ValueError(f"interval_s={interval_s!r} must be more than 0 seconds, and finite")
        if max_missed_heartbeats < 1:
            raise ValueError(f"max_missed_heartbeats={max_missed_heartbeats!r} must be at least 1")
        self._span_s = interval_s * max_missed_heartbeats
        self._heard_at = -math.inf
        self._deadline = math.inf

    def heartbeat(self, now: float) -> None:
        """The node was alive at that time."""
        if now > self._heard_at:
            self._heard_at = now
            self._deadline = now + self._span_s

    def suspicion(self, now: float) -> float:
        """The share of the timeout that has passed."""
        if self._deadline == math.inf or now <= self._heard_at:
            return 0.0
        share = (now - self._heard_at) / self._span_s
        # decided by the deadline, since rounding could put the share on the other side of 1
        return max(1.0, share) if now >= self._deadline else min(_BELOW_ONE, share)

    def deadline(self) -> float:
        """When the timeout ends."""
        return self._deadline


Misses = HeartbeatTimeout  # the older name
