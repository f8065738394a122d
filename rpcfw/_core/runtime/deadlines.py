"""Enforces the deadlines of all calls on a connection with a single timer.

The timer is set to the earliest deadline. When it fires, all calls are checked. With many calls, checks are spaced
out, so that they take a small share of the time.
"""

import asyncio
import contextvars
import math
from collections.abc import Callable, Iterable

LATE_S = 0.05
"""A timer that is late by more than this was delayed by a blocked loop, a stopped process or a paused machine."""
_S_PER_ENTRY = 5e-6
"""The minimum time between two checks, per call in progress: 1,000 calls are checked at most every 5 ms."""


_POSTPONE_S = 0.1
"""After a stall, the time allowed for reading replies that have already arrived before their calls expire."""


class Deadlines:
    """Calls `expire(stream)` for each call whose deadline has passed.

    Args:
        loop: The event loop whose clock the deadlines refer to.
        entries: Returns (stream, deadline) for each call in progress.
        expire: Called for each expired call. It may remove the call.
    """

    __slots__ = ("_context", "_entries", "_expire", "_is_postponed", "_loop", "_timer", "next_look")

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        entries: Callable[[], Iterable[tuple[int, float]]],
        expire: Callable[[int], None],
    ) -> None:
        self._loop = loop
        self._entries = entries
        self._expire = expire
        self._timer: asyncio.TimerHandle | None = None
        self._context = contextvars.copy_context()
        """The connection's context. Otherwise the timer would keep the context of the call that set it."""
        self._is_postponed = False
        self.next_look = math.inf
        """The time at which the timer fires, or `math.inf`. Callers read it to skip `watch` for a later deadline."""

    def watch(self, deadline: float) -> None:
        """Make sure that the timer fires no later than the given deadline.

        This has no effect if the timer is already set to fire earlier.
        """
        if deadline < self.next_look:
            if self._timer is not None:
                self._timer.cancel()
            self.next_look = deadline
            self._timer = self._loop.call_at(deadline, self._check, context=self._context)

    def close(self) -> None:
        """Stop the timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self.next_look = math.inf

    def _check(self) -> None:
        now = self._loop.time()
        is_late = now - self.next_look > LATE_S
        self._timer, self.next_look = None, math.inf
        # If this process was stalled, replies may be waiting in the socket, so allow time to read them. Never do that
        # twice in a row, or calls would not expire on a loop that is always late.
        self._is_postponed = is_late and not self._is_postponed
        if self._is_postponed:
            self.watch(now + _POSTPONE_S)
            return
        entries = list(self._entries())
        for stream, deadline in entries:
            if deadline <= now:
                self._expire(stream)
        following = min((deadline for _, deadline in entries if deadline > now), default=math.inf)
        if following != math.inf:
            self.watch(max(following, now + len(entries) * _S_PER_ENTRY))


def came_late(timeout: asyncio.Timeout) -> bool:
    """Return whether a timeout expired late because this process was paused.

    The expected data may have arrived during the pause, so a late timeout does not mean that the peer has failed.
    """
    when = timeout.when()
    return when is not None and asyncio.get_running_loop().time() - when > LATE_S
