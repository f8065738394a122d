"""Writes the small responses of a busy listener one after another, instead of between its handlers.

Alternating between short handlers and system calls costs more CPU time than doing each kind of work in a row. Waiting
only pays if calls are very short, so a response waits only if another connection has just had one.
"""

from __future__ import annotations

import asyncio
import math
from typing import Final

from rpcfw._core.observers.observation import exact_clock
from rpcfw.transport import Link

_BURST_S: Final = 0.0001
_MAX_RESPONSES: Final = 32


class ResponseBatch:
    """The responses that are written at the end of the current loop iteration."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._clock = exact_clock(self._loop)
        self._waiting: list[tuple[Link, bytes]] = []
        self._last_at = -math.inf
        self._last_link: Link | None = None

    def send(self, link: Link, response: bytes) -> None:
        """Write a response, now or at the end of the loop iteration."""
        now = self._clock()
        is_burst = now - self._last_at < _BURST_S and link is not self._last_link
        self._last_at = now
        self._last_link = link
        if is_burst and not self._waiting:
            self._loop.call_soon(self.flush)
        self._waiting.append((link, response))
        if not is_burst or len(self._waiting) >= _MAX_RESPONSES:
            self.flush()

    def flush(self) -> None:
        """Write all waiting responses. A connection must call this before it writes anything else, or closes."""
        waiting, self._waiting = self._waiting, []
        for link, response in waiting:
            if not link.is_closing():
                link.write(response)
