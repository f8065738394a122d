"""How long a call waits for a node."""

from __future__ import annotations

import asyncio

from rpcfw._core.runtime.deadlines import LATE_S


class Wait:
    """How long one call waits. The time is granted again, once, where this process did not run during it.

    Attributes:
        ends_at: when it is over.
    """

    __slots__ = ("_again", "_deadline", "_loop", "_wait_s", "ends_at")

    def __init__(self, loop: asyncio.AbstractEventLoop, wait_s: float, deadline: float) -> None:
        self._loop = loop
        self._wait_s = wait_s
        self._deadline = deadline
        self._again = True
        self.ends_at = min(deadline, loop.time() + wait_s)

    def is_over(self) -> bool:
        """Whether the time has passed."""
        now = self._loop.time()
        if self._again and now - self.ends_at > LATE_S:
            self._again = False
            self.ends_at = min(self._deadline, now + self._wait_s)
        return now >= self.ends_at
