"""The clock of a replicated registry, which keeps running across leader changes."""

from __future__ import annotations

import asyncio
import math


class RegistryClock:
    """A cluster-wide clock that measures the seconds since a replicated registry elected its first leader.

    Each member estimates the time from the timestamps in the messages it receives. Because of network delay, each
    timestamp is a lower bound, so the highest estimate is used. Only clock drift can put the estimate ahead of the
    leader's clock.
    """

    def __init__(self) -> None:
        self._ahead_s = -math.inf

    def update(self, time: float) -> None:
        """Advance the clock to a timestamp from a message."""
        self._ahead_s = max(self._ahead_s, time - asyncio.get_running_loop().time())

    def now(self) -> float:
        """Return the estimated cluster time in seconds, or 0 if no timestamp has been received yet."""
        return max(0.0, asyncio.get_running_loop().time() + self._ahead_s)
