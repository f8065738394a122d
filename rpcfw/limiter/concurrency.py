"""Slots for calls in progress, and a queue for calls that wait for one.

No I/O and no clock: a waiting call leaves a function to be called. The highest priority is served first, and each
priority in the order of arrival.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable

from rpcfw.limiter.priority import Priority

NORMAL_SHARE = 0.9
SHEDDABLE_SHARE = 0.8
_EWMA_SHARE = 0.1
_NORMAL, _CRITICAL = Priority.NORMAL, Priority.CRITICAL


class Ticket:
    """A call that waits for a slot.

    Attributes:
        granted: None while it waits; then True with a slot, or False if a call of higher priority took its place.
    """

    __slots__ = ("granted", "priority", "wake")

    def __init__(self, priority: Priority, wake: Callable[[], None]) -> None:
        self.priority = priority
        self.wake = wake
        self.granted: bool | None = None


class Concurrency:
    """`limit` slots. Each `enter` that returns True, and each ticket granted, is followed by one `leave`.

    Sheddable calls get at most `SHEDDABLE_SHARE` of the slots. Once there has been a critical call, the last tenth is
    reserved for these. Shares are rounded up, so that a small limit still has a slot for each priority.

    Args:
        limit: number of slots, at least 1.
        queue: number of calls that may wait.

    Attributes:
        running: number of slots in use.
    """

    __slots__ = (
        "_ceilings",
        "_has_critical",
        "_interval_s",
        "_left_at",
        "_limit",
        "_queues",
        "queue",
        "running",
    )

    def __init__(self, limit: int, queue: int = 0) -> None:
        if queue < 0:
            raise ValueError(f"queue={queue!r} must be at least 0 calls")
        self.queue = queue
        self.running = 0
        self._queues: tuple[deque[Ticket], ...] = tuple(deque() for _ in Priority)
        self._has_critical = False
        self._left_at = -math.inf
        self._interval_s = 0.0
        self.limit = limit

    @property
    def limit(self) -> int:
        """Number of slots. May be changed at any time; calls in progress go on."""
        return self._limit

    @limit.setter
    def limit(self, limit: int) -> None:
        if limit < 1:
            raise ValueError(f"limit={limit!r} must be at least 1 at a time")
        self._limit = limit
        normal = math.ceil(limit * NORMAL_SHARE) if self._has_critical else limit
        self._ceilings = limit, normal, math.ceil(limit * SHEDDABLE_SHARE)
        self._admit()

    @property
    def waiting(self) -> int:
        """Number of calls in the queue."""
        return sum(map(len, self._queues))

    @property
    def is_awaited(self) -> bool:
        """Whether a call waits."""
        return self.queue > 0 and any(self._queues)

    def ceiling(self, priority: Priority) -> int:
        """Number of slots that calls of that priority may fill."""
        return self._ceilings[priority]

    def enter(self, priority: Priority = _NORMAL) -> bool:
        """Take a slot; whether there was one for that priority. If so, no call of the same or a higher one waits."""
        if priority is _CRITICAL and not self._has_critical:
            self._has_critical = True
            self.limit = self._limit
        if self.running >= self._ceilings[priority]:
            return False
        self.running += 1
        return True

    def leave(self, now: float = math.nan) -> None:
        """Give a slot back, which goes to the next call in the queue.

        Args:
            now: the time, for the estimate of `expected_wait_s`; needed only if it `is_awaited`.
        """
        self.running -= 1
        if self.is_awaited:
            interval_s = now - self._left_at
            if math.isfinite(interval_s):
                known_s = self._interval_s
                self._interval_s = known_s + _EWMA_SHARE * (interval_s - known_s) if known_s else interval_s
            self._admit()
            self._left_at = now
            if not self.is_awaited:  # the interval is measured only while there is a queue
                self._left_at, self._interval_s = -math.inf, 0.0

    def wait(self, priority: Priority, wake: Callable[[], None]) -> Ticket | None:
        """Join the queue, after an `enter` that returned False.

        When the queue is full, the last call of a lower priority has to leave it.

        Args:
            priority: of the call.
            wake: called once when the ticket's `granted` is set, unless it gives up first. Must not raise.

        Returns:
            The ticket, or None when the queue is full.
        """
        if self.waiting >= self.queue and not self._turn_out(priority):
            return None
        ticket = Ticket(priority, wake)
        self._queues[priority].append(ticket)
        return ticket

    def give_up(self, ticket: Ticket, now: float) -> None:
        """Leave the queue. A slot that was granted meanwhile goes to the next call."""
        if ticket.granted is None:
            self._queues[ticket.priority].remove(ticket)
            self._admit()  # calls of a lower priority may have waited behind this one
        elif ticket.granted:
            self.leave(now)

    def expected_wait_s(self, priority: Priority) -> float:
        """The expected wait of a call that joins the queue now; 0 while too little is known."""
        ahead = sum(len(queue) for queue in self._queues[: priority + 1])
        return (ahead + 1) * self._interval_s

    def _admit(self) -> None:
        """Give free slots to waiting calls. It is called at every change, so none waits while there is a slot."""
        for priority, queue in zip(Priority, self._queues, strict=True):
            while queue and self.running < self._ceilings[priority]:
                self.running += 1
                self._settle(queue.popleft(), granted=True)

    def _turn_out(self, priority: Priority) -> bool:
        for queue in reversed(self._queues[priority + 1 :]):
            if queue:
                self._settle(queue.pop(), granted=False)
                return True
        return False

    @staticmethod
    def _settle(ticket: Ticket, *, granted: bool) -> None:
        ticket.granted = granted
        ticket.wake()
