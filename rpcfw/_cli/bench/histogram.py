"""A mergeable latency histogram with bounded memory use and three significant digits of precision.

Buckets are log-linear, 1,024 per power of two, as in Gil Tene's HdrHistogram. A bucket's index is the high bits of the
value's IEEE 754 representation, so no range is chosen in advance and recording needs no logarithm. The `hdrhistogram`
package is not used because it requires an integer range and a C extension.
"""

import bisect
import math
import struct
from array import array
from collections import Counter
from collections.abc import Iterator
from itertools import accumulate
from typing import NamedTuple

_DROPPED_BITS = 42
"""The number of low mantissa bits to discard when computing a bucket index. The top 10 of 52 bits are kept."""
_FOLDED_AT = 128
"""Number of values to buffer before adding them to buckets, which is faster in batches.

Processing one batch takes about 20 microseconds. Larger batches would distort the measured latencies.
"""
MAX_RELATIVE_ERROR = 1 / 2048
"""Maximum relative error of a percentile (0.05 %), which is reported as the midpoint of its bucket."""


class Bucket(NamedTuple):
    """A histogram bucket, which counts the values that are at least `low` and less than `high`."""

    low: float
    high: float
    values: int


class Histogram:
    """A histogram of non-negative values.

    Percentiles are accurate to `MAX_RELATIVE_ERROR`, while `count`, `min`, `max` and `mean` are exact. It uses at most
    1,024 buckets per power of two, or about 20,000 for values from a microsecond to a second.
    """

    __slots__ = ("_buckets", "_max", "_min", "_recent", "_total")

    def __init__(self) -> None:
        self._buckets: Counter[int] = Counter()
        self._recent = array("d")  # not put into buckets yet
        self._min, self._max, self._total = math.inf, 0.0, 0.0

    def record(self, value: float) -> None:
        """Record a finite, non-negative value."""
        self._recent.append(value)
        if len(self._recent) >= _FOLDED_AT:
            self._fold()

    def merge(self, other: Histogram) -> None:
        """Merge the values of another histogram into this histogram."""
        self._fold()
        other._fold()
        self._buckets.update(other._buckets)
        self._min, self._max = min(self._min, other._min), max(self._max, other._max)
        self._total += other._total

    @property
    def count(self) -> int:
        """Number of values recorded."""
        self._fold()
        return self._buckets.total()

    @property
    def min(self) -> float:
        """The smallest recorded value, or 0 if the histogram is empty."""
        return self._min if self.count else 0.0

    @property
    def max(self) -> float:
        """The largest recorded value, or 0 if the histogram is empty."""
        self._fold()
        return self._max

    @property
    def mean(self) -> float:
        """The mean of the recorded values, or 0 if the histogram is empty."""
        return self._total / (self.count or 1)

    def percentile(self, percent: float) -> float:
        """Return a percentile by the nearest-rank method, or 0 if the histogram is empty."""
        return self.percentiles(percent)[0]

    def percentiles(self, *percents: float) -> list[float]:
        """Return several percentiles in one pass."""
        self._fold()
        numbers = sorted(self._buckets)
        if not numbers:
            return [0.0] * len(percents)
        ranks = list(accumulate(self._buckets[number] for number in numbers))
        found = []
        for percent in percents:
            # round first, so that 99.9 % of 1,000 is 999 and not 1,000
            rank = max(1, math.ceil(round(percent / 100 * ranks[-1], 6)))
            if rank in (1, ranks[-1]):
                found.append(self._min if rank == 1 else self._max)
                continue
            number = numbers[bisect.bisect_left(ranks, rank)]
            midpoint = (_edge(number) + _edge(number + 1)) / 2
            found.append(min(max(midpoint, self._min), self._max))
        return found

    def buckets(self) -> Iterator[Bucket]:
        """Yield the non-empty buckets in ascending order."""
        self._fold()
        for number in sorted(self._buckets):
            yield Bucket(_edge(number), _edge(number + 1), self._buckets[number])

    def _fold(self) -> None:
        """Move the buffered values into their buckets."""
        recent = self._recent
        if not recent:
            return
        least, greatest, total = min(recent), max(recent), math.fsum(recent)
        if not (least >= 0.0 and total < math.inf):  # also true for NaN
            raise ValueError(
                f"histogram values must be finite and non-negative, got values from {least!r} to {greatest!r}"
            )
        self._recent = array("d")
        # Reinterpret the floats as 64-bit integers. A memoryview can only be cast by way of bytes.
        self._buckets.update([bits >> _DROPPED_BITS for bits in memoryview(recent).cast("B").cast("Q")])
        self._min, self._max = min(self._min, least), max(self._max, greatest)
        self._total += total


def _edge(number: int) -> float:
    """Return the smallest value that falls into the histogram bucket with the given index."""
    edge: float = struct.unpack("=d", struct.pack("=Q", number << _DROPPED_BITS))[0]
    return edge
