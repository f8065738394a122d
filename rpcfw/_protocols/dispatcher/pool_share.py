"""Limits how many one-way calls a pool accepts at once, so that they do not delay ordinary calls."""

_CALLS_PER_WORKER = 2
"""More one-way calls in a pool would delay ordinary calls, and fewer would leave its workers idle between calls."""
_QUICK_S = 0.001
_QUICK_STREAK = 16
"""A method is quick while this many of its latest calls have each taken less than `_QUICK_S`."""
_QUICK_CALLS = 32
"""A pool accepts at least this many quick calls, or its workers would mostly wait for the event loop."""


class PoolShare:
    """Counts the one-way calls in a pool of threads or processes.

    Attributes:
        used: The total weight of those calls.
    """

    __slots__ = ("_capacity", "_quick_weight", "_streaks", "used")

    def __init__(self, workers: int) -> None:
        calls = _CALLS_PER_WORKER * workers
        self._capacity = calls * _QUICK_CALLS
        self._quick_weight = min(calls, _QUICK_CALLS)
        self._streaks: dict[str, int] = {}
        self.used = 0

    def weight_of(self, path: str) -> int:
        """Return how much of the pool a call of a method uses."""
        return self._quick_weight if self._streaks.get(path, 0) >= _QUICK_STREAK else _QUICK_CALLS

    def record(self, path: str, took_s: float) -> None:
        """Record how long a call has occupied its worker. This may run in any thread."""
        self._streaks[path] = self._streaks.get(path, 0) + 1 if took_s < _QUICK_S else 0

    @property
    def is_full(self) -> bool:
        """Whether the next request for this pool must wait."""
        return self.used >= self._capacity
