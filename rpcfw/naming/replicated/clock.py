"""The clock of a replicated registry, which keeps running across leader changes."""

from __future__ import annotations

import asyncio
import math


class RegistryClock:
    """This member's estimate of the seconds since the registry's first leader started.

    Messages arrive with a delay, so each timestamp is a lower bound for the current time, and the highest bound is
    used. The estimate can only be ahead of the leader's clock by the drift between the two clocks.
    """

    def __init__(self) -> None:
        self._ahead_s = -math.inf

    def update(self, time: float) -> None:
        """Advance the clock to a timestamp from a message."""
        self._ahead_s = max(self._ahead_s, time - asyncio.get_running_loop().time())

    def now(self) -> float:
        """Return the current time, or 0 before the first message."""
        return max(0.0, asyncio.get_running_loop().time() + self._ahead_s)
