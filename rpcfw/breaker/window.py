"""Time-based and count-based sliding windows of call outcomes, used by circuit breakers."""

BUCKETS = 10


class SecondsWindow:
    """A sliding window over the last `window_s` seconds, divided into `BUCKETS` buckets.

    The current bucket is incomplete, so the window covers between 90% and 100% of its length.
    """

    __slots__ = ("_calls", "_calls_before", "_failed", "_failed_before", "_marks", "_number", "_per_s")

    def __init__(self, window_s: float) -> None:
        if not window_s > 0:
            raise ValueError(f"window_s must be a positive number, got {window_s!r}")
        self._per_s = BUCKETS / window_s
        self._number = 0  # number of the current bucket
        self._calls = 0  # running totals; the totals at the start of the window are subtracted
        self._failed = 0
        self._calls_before = 0
        self._failed_before = 0
        self._marks = [(0, 0)] * BUCKETS  # (calls, failures) at the start of each bucket

    def add(self, now: float, failed: bool) -> None:
        """Add a call's outcome to the sliding window."""
        number = int(now * self._per_s)
        if number > self._number:
            self._move(number)
        self._calls += 1
        if failed:
            self._failed += 1

    def count(self, now: float) -> tuple[int, int]:
        """Return the number of calls and the number of failures in the window."""
        number = int(now * self._per_s)
        if number > self._number:
            self._move(number)
        return self._calls - self._calls_before, self._failed - self._failed_before

    def clear(self) -> None:
        """Remove all recorded calls from the sliding window."""
        mark = (self._calls, self._failed)
        self._calls_before, self._failed_before = mark
        self._marks = [mark] * BUCKETS

    def _move(self, number: int) -> None:
        """Advance to the bucket `number`. `_marks` is a ring, so the next entry belongs to the oldest bucket."""
        marks, mark = self._marks, (self._calls, self._failed)
        for begun in range(max(self._number, number - BUCKETS) + 1, number + 1):
            marks[begun % BUCKETS] = mark
        self._number = number
        self._calls_before, self._failed_before = marks[(number + 1) % BUCKETS]


class CallsWindow:
    """A sliding window over the last `size` calls, regardless of their age."""

    __slots__ = ("_at", "_calls", "_failed", "_outcomes")

    def __init__(self, size: int) -> None:
        if size < 1:
            raise ValueError(f"the window size (`last`) must be at least 1, got {size!r}")
        self._outcomes = bytearray(size)
        self._at = 0
        self._calls = 0
        self._failed = 0

    def add(self, now: float, failed: bool) -> None:
        """Add a call's outcome to the sliding window, dropping the oldest outcome if the window is full."""
        outcomes, at = self._outcomes, self._at
        if self._calls < len(outcomes):
            self._calls += 1
        self._failed += failed - outcomes[at]
        outcomes[at] = failed
        self._at = at + 1 if at + 1 < len(outcomes) else 0

    def count(self, now: float) -> tuple[int, int]:
        """Return the number of calls and the number of failures in the window."""
        return self._calls, self._failed

    def clear(self) -> None:
        """Remove all recorded calls from the sliding window."""
        self._outcomes = bytearray(len(self._outcomes))
        self._at = self._calls = self._failed = 0
