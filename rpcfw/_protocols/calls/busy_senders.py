"""Keeps one-way calls flowing if their caller does synchronous work between them.

A one-way call normally returns without suspending. In a loop of them, the event loop would therefore neither write the
requests, nor read that the server is shutting down.
"""

from __future__ import annotations

import asyncio
import math

BURST_GAP_S = 0.001
"""A one-way request is written at once, unless it follows another within this time. A burst shares its writes."""
_CHECK_INTERVAL_S = 0.25


class LoopCheck:
    """Suspends a caller that has held the event loop for a long time.

    Other callers never suspend, so that two broadcasts reach all subscribers in the same order.

    Attributes:
        due_at: The loop time from which a one-way call must await `run`.
    """

    __slots__ = ("_has_loop_run", "due_at")

    def __init__(self) -> None:
        self.due_at = -math.inf
        self._has_loop_run = True

    async def run(self, now: float) -> None:
        """Let the event loop read, unless it has run since the previous check.

        Call this after the request is sent. Otherwise, the calls of other tasks could overtake it.
        """
        self.due_at = now + _CHECK_INTERVAL_S
        if not self._has_loop_run:
            await asyncio.sleep(0)  # the loop polls its sockets, but resumes this task before it reads them
            await asyncio.sleep(0)
        self._has_loop_run = False
        asyncio.get_running_loop().call_soon(self._note_run)

    def _note_run(self) -> None:
        self._has_loop_run = True
