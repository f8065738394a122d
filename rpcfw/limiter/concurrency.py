"""Concurrency slots with a priority queue for waiting calls.

This module performs no I/O and does not read the clock. Waiting calls are woken through a callback, in order of
priority and then of arrival.
"""

import math
from collections import deque
from collections.abc import Callable

from rpcfw.limiter.priority import Priority

NORMAL_SHARE = 0.9
SHEDDABLE_SHARE = 0.8
_NEW_SAMPLE_WEIGHT = 0.1  # in the moving average of the time between releases
_NORMAL, _CRITICAL = Priority.NORMAL, Priority.CRITICAL


class Ticket:
    """The queue entry of a call that is waiting to run because the concurrency limit has been reached.

    Attributes:
        granted: `None` while waiting, `True` once the call has a slot, or `False` if a higher-priority call displaced
            it.
    """

    __slots__ = ("granted", "priority", "wake")

    def __init__(self, priority: Priority, wake: Callable[[], None]) -> None:
        self.priority = priority
        self.wake = wake
        self.granted: bool | None = None


class Concurrency:
    """A concurrency limiter, like a semaphore with priorities and an optional queue. Each call takes one slot.

    Call `leave()` once for each successful `enter()` and each granted ticket. Sheddable calls may use at most 80% of
    the slots. Once a critical call has been seen, 10% are reserved for critical calls. Each priority's limit is rounded
    up, so it always has at least one slot.

    Args:
        limit: The number of slots. Must be at least 1.
        queue: The maximum number of waiting calls.

    Attributes:
        running: The number of slots in use.

    Example:
        ```python
        slots = Concurrency(10)
        if slots.enter():
            try:
                await work()
            finally:
                slots.leave()
        ```
    """

    __slots__ = (
        "_ceilings",
        "_has_critical",
        "_limit",
        "_queues",
        "_release_interval_s",
        "_released_at",
        "queue",
        "running",
    )

    def __init__(self, limit: int, queue: int = 0) -> None:
        if queue < 0:
            raise ValueError(f"queue size must not be negative, got {queue!r}")
        self.queue = queue
        self.running = 0
        self._queues: tuple[deque[Ticket], ...] = tuple(deque() for _ in Priority)
        self._has_critical = False
        self._released_at = -math.inf
        self._release_interval_s = 0.0  # the moving average of the time between releases, or 0 if unknown
        self.limit = limit

    @property
    def limit(self) -> int:
        """The maximum number of concurrent calls. Changing the limit does not affect calls in progress."""
        return self._limit

    @limit.setter
    def limit(self, limit: int) -> None:
        if limit < 1:
            raise ValueError(f"limit must be at least 1, got {limit!r}")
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
        """Whether any call is queued, waiting for a running call to finish."""
        return self.queue > 0 and any(self._queues)

    def ceiling(self, priority: Priority) -> int:
        """Return the concurrency limit that applies to calls with the given priority."""
        return self._ceilings[priority]

    def enter(self, priority: Priority = _NORMAL) -> bool:
        """Try to acquire a slot, and return whether it was acquired.

        A call never acquires a slot ahead of a waiting call with equal or higher priority.
        """
        if priority is _CRITICAL and not self._has_critical:
            self._has_critical = True
            self.limit = self._limit  # the setter recomputes the limit of each priority
        # The queue needs no check. A call only waits while its ceiling is reached, and calls of an equal or lower
        # priority never have a higher ceiling.
        if self.running >= self._ceilings[priority]:
            return False
        self.running += 1
        return True

    def leave(self, now: float = math.nan) -> None:
        """Release a slot and pass it to the next waiting call.

        Args:
            now: The current time, used to estimate `expected_wait_s()`. Only needed if `is_awaited` is true.
        """
        self.running -= 1
        if self.is_awaited:
            interval_s = now - self._released_at
            # There is no interval if `now` was omitted (NaN), or for the first release since the queue formed (inf).
            if math.isfinite(interval_s):
                mean_s = self._release_interval_s
                self._release_interval_s = (
                    mean_s + _NEW_SAMPLE_WEIGHT * (interval_s - mean_s) if mean_s else interval_s
                )
            self._admit()
            self._released_at = now
            if not self.is_awaited:  # the interval is measured only while there is a queue
                self._released_at, self._release_interval_s = -math.inf, 0.0

    def wait(self, priority: Priority, wake: Callable[[], None]) -> Ticket | None:
        """Add a call to the wait queue. Use this method if `enter()` returned `False`.

        If the queue is full, the newest call with a lower priority is removed to make room.

        Args:
            priority: The priority of the call.
            wake: Called once when the ticket's `granted` is set, unless `give_up()` is called first. Must not raise.

        Returns:
            A ticket, or `None` if the queue is full and no call can be displaced.
        """
        if self.waiting >= self.queue and not self._displace(priority):
            return None
        ticket = Ticket(priority, wake)
        self._queues[priority].append(ticket)
        return ticket

    def give_up(self, ticket: Ticket, now: float) -> None:
        """Remove a cancelled or timed-out call from the queue, or release its slot if it has already acquired one."""
        if ticket.granted is None:
            self._queues[ticket.priority].remove(ticket)
            # This frees no slot. But `wait` does not check for one, so other tickets may be queued beside a free slot
            # if their callers have not tried `enter` first.
            self._admit()
        elif ticket.granted:
            self.leave(now)

    def expected_wait_s(self, priority: Priority) -> float:
        """Return the expected wait for a call that joins the queue now, or 0 if there is not enough data."""
        ahead = sum(len(queue) for queue in self._queues[: priority + 1])
        return (ahead + 1) * self._release_interval_s

    def _admit(self) -> None:
        """Wake queued calls in priority order until the concurrency limit is reached."""
        for priority, queue in zip(Priority, self._queues, strict=True):
            while queue and self.running < self._ceilings[priority]:
                self.running += 1
                self._settle(queue.popleft(), granted=True)

    def _displace(self, priority: Priority) -> bool:
        for queue in reversed(self._queues[priority + 1 :]):
            if queue:
                self._settle(queue.pop(), granted=False)
                return True
        return False

    @staticmethod
    def _settle(ticket: Ticket, *, granted: bool) -> None:
        ticket.granted = granted
        ticket.wake()
