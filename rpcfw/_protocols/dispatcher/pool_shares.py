"""Limits how many calls from the backlog use a pool of threads or processes.

More calls than workers would use up their timeouts in the pool's own queue, and delay the ordinary calls behind them.
But one short call for each worker leaves the pool idle while the next is prepared, and triples the CPU time. A short
call therefore only counts as a part of a worker.

The first calls of a burst start before the backlog forms, and many of them can wait in a limiter. They are *postponed*
until they ask for a worker. They should leave the pool to other methods, but the backlog must not overflow the queue of
their limiter, which other methods may share. Each other method therefore gets one *trial* call, and the postponed calls
count as workers until that call has run.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter

_PARTS = 8
"""A worker takes at most this many calls at a time."""
_LONG_S = 0.05
"""A call that spends this much time in the pool counts as a whole worker."""
_SMOOTHING = 0.1


class PoolTimer:
    """Adds up the time for which a call waits for a worker or uses it.

    Middleware, async providers and a busy event loop must not count, or short calls would leave the pool idle.
    """

    __slots__ = ("_clock", "_started_at", "_total_s")

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        # A worker thread must not read uvloop's clock. A simulation has no threads, and needs its virtual time.
        self._clock = loop.time if getattr(loop, "is_simulated", False) else time.monotonic
        self._started_at: float | None = None
        self._total_s = 0.0

    def start(self) -> None:
        """Note that the call asks for a worker."""
        if self._started_at is None:
            self._started_at = self._clock()

    def stop(self) -> float:
        """Note that the call has released its worker, and return its total time. The worker's thread may call this."""
        started_at, self._started_at = self._started_at, None
        if started_at is not None:
            self._total_s += self._clock() - started_at
        return self._total_s


class PoolShare:
    """The backlog's use of one pool."""

    __slots__ = ("_awaits_trial", "_capacity", "_durations_s", "_next_path", "_passed", "_postponed", "_used")

    def __init__(self, workers: int) -> None:
        self._capacity = workers * _PARTS
        self._used = 0
        self._durations_s: dict[str, float] = {}
        self._postponed = Counter[str]()  # the number of calls by path
        self._passed: set[str] = set()  # the paths whose trial call has run
        self._awaits_trial = False
        self._next_path = ""

    @property
    def is_full(self) -> bool:
        """Whether the next request for this pool must stay in the backlog."""
        used = self._used
        if self._awaits_trial or self._next_path in self._postponed:
            used += _PARTS * self._postponed.total()
        return used >= self._capacity

    def has_room_for(self, path: str) -> bool:
        """Return whether a request for a method may start. `is_full` then refers to that method."""
        self._next_path = path
        return not self.is_full

    def take(self, path: str) -> int:
        """Count a call of a method, and return the parts to pass to `give` when it ends."""
        duration_s = self._durations_s.get(path, _LONG_S)
        parts = min(_PARTS, 1 + int(_PARTS * duration_s / _LONG_S))
        self._used += parts
        return parts

    def give(self, parts: int) -> None:
        """Stop counting a call."""
        self._used -= parts

    def record(self, path: str, duration_s: float) -> None:
        """Note the time that a call has spent in the pool. The estimate rises at once, and falls slowly.

        That time includes the wait for a worker, so a growing queue lowers the number of calls.
        """
        estimate_s = self._durations_s.get(path, _LONG_S)
        self._durations_s[path] = max(duration_s, estimate_s + _SMOOTHING * (duration_s - estimate_s))

    def forget_durations(self) -> None:
        """Assume again that all calls are long."""
        self._durations_s.clear()
        self._awaits_trial = False

    def postpone(self, path: str) -> None:
        """Note a running call that has not asked for a worker."""
        self._postponed[path] += 1
        self._passed.clear()

    def resume(self, path: str) -> None:
        """Note that a postponed call has asked for a worker, or has ended."""
        self._postponed -= Counter([path])  # this also removes a count of 0

    def begin_trial(self, path: str) -> bool:
        """Return whether a call that has just started is a trial. If so, call `pass_trial` once it has run."""
        is_trial = bool(self._postponed) and path not in self._passed
        self._awaits_trial |= is_trial
        return is_trial

    def pass_trial(self, path: str) -> None:
        """Note that a method's calls do not wait behind the postponed ones."""
        if path not in self._passed:
            self._passed.add(path)
            self._awaits_trial = False
