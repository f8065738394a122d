"""Schedules the keepalives of all tool calls with one timer, because a timer for each would slow down quick calls."""

import asyncio
import contextvars
import itertools
from collections import OrderedDict
from collections.abc import Callable

from rpcfw._protocols.http.calls import KEEPALIVE_S


class Keepalives:
    """Calls each added function every `KEEPALIVE_S` seconds, until it is discarded."""

    def __init__(self) -> None:
        self._due: OrderedDict[Callable[[], None], float] = OrderedDict()  # the earliest is first
        self._timer: asyncio.TimerHandle | None = None

    def add(self, send: Callable[[], None]) -> None:
        """Start calling a function, after one interval."""
        self._due[send] = asyncio.get_running_loop().time() + KEEPALIVE_S
        if self._timer is None:
            self._schedule()

    def discard(self, send: Callable[[], None]) -> None:
        """Stop calling a function, if it was added."""
        self._due.pop(send, None)

    def close(self) -> None:
        """Cancel the timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _schedule(self) -> None:
        self._timer = None
        if self._due:
            due = next(iter(self._due.values()))
            loop = asyncio.get_running_loop()
            # The timer serves all calls, so it must not keep the context variables of the current one alive.
            self._timer = loop.call_at(due, self._send_due, due, context=contextvars.Context())

    def _send_due(self, due: float) -> None:
        now = max(due, asyncio.get_running_loop().time())  # a timer can fire slightly early
        ready = list(itertools.takewhile(lambda send: self._due[send] <= now, self._due))
        for send in ready:
            self._due[send] = now + KEEPALIVE_S
            self._due.move_to_end(send)
        self._schedule()
        for send in ready:
            send()
