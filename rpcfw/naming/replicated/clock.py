"""The clock of a replicated registry, which continues when members fail."""

from __future__ import annotations

import asyncio
import math


class RegistryClock:
    """Seconds since the registry's first leader started, as this member estimates them.

    A time in a message is a lower bound when the message arrives, so the highest one counts. This clock is ahead of the
    leader's by no more than their drift.
    """

    def __init__(self) -> None:
        self._ahead_s = -math.inf

    def update(self, time: float) -> None:
        """Take in the time that a message has."""
        self._ahead_s = max(self._ahead_s, time - asyncio.get_running_loop().time())

    def now(self) -> float:
        """The current time; 0 before the first message."""
        return max(0.0, asyncio.get_running_loop().time() + self._ahead_s)
