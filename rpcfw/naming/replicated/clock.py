"""The clock of a replicated registry, which keeps running across leader changes."""

from __future__ import annotations

import asyncio
import math


class RegistryClock:
    """This member's estimate of the seconds since the registry's first leader started.

    A timestamp in a message is a lower bound by the time it arrives, so the clock uses the highest one. It is ahead of
    the leader's clock by at most their drift.
    """

    def __init__(self) -> None:
        self._ahead_s = -math.inf

    def update(self, time: float) -> None:
        """Advance the clock to a timestamp from a message."""
        self._ahead_s = max(self._ahead_s, time - asyncio.get_running_loop().time())

    def now(self) -> float:
        """Return the current time, or 0 before the first message."""
        return max(0.0, asyncio.get_running_loop().time() + self._ahead_s)
