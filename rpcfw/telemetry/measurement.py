"""Metrics as plain values, independent of the systems that read them: Prometheus and OpenTelemetry.

Names and units are those of OpenTelemetry, such as ``rpc.server.call.duration`` in ``s``. Exporters convert them.
"""

from __future__ import annotations

import dataclasses
import enum
import itertools
import math
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence

from rpcfw._core.checks.arguments import check_number

DURATIONS_S = (0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0)
"""The histogram bounds that the conventions recommend for the duration of calls."""


def check_buckets(buckets_s: Iterable[float]) -> tuple[float, ...]:
    """Return the finite bounds of a histogram. Raises ValueError unless they are positive and increasing."""
    if isinstance(buckets_s, str) or not isinstance(buckets_s, Iterable):
        raise TypeError(f"buckets_s={buckets_s!r} must be a sequence of seconds, such as [0.001, 0.1, 10]")
    bounds = list(buckets_s)
    if bounds and bounds[-1] == math.inf:  # every histogram has this bucket
        bounds.pop()
    for bound in bounds:
        check_number(bound, "buckets_s")
    if not bounds or not all(low < high for low, high in itertools.pairwise([0, *bounds, math.inf])):
        raise ValueError(f"buckets_s={buckets_s!r} must be positive and increasing, such as [0.001, 0.1, 10]")
    return tuple(map(float, bounds))


class MetricKind(enum.Enum):
    """The kind of a metric."""

    COUNTER = "counter"
    """A total that only grows."""
    GAUGE = "gauge"
    """A current value."""
    HISTOGRAM = "histogram"


class Distribution:
    """A histogram: counts the values between its bounds.

    Attributes:
        bounds: upper bounds, inclusive. Larger values have one more bucket.
        buckets: the number of values in each bucket; one more than there are bounds.
        total: the sum of all values.
    """

    __slots__ = ("bounds", "buckets", "total")

    def __init__(self, bounds: Sequence[float] = DURATIONS_S) -> None:
        self.bounds = bounds
        self.buckets = [0] * (len(bounds) + 1)
        self.total = 0.0

    @property
    def count(self) -> int:
        """The number of values."""
        return sum(self.buckets)

    def add(self, value: float) -> None:
        """Add a value."""
        self.buckets[bisect_left(self.bounds, value)] += 1
        self.total += value

    def merge(self, other: Distribution) -> None:
        """Add all values of a histogram with the same bounds."""
        self.buckets = [own + added for own, added in zip(self.buckets, other.buckets, strict=True)]
        self.total += other.total


@dataclasses.dataclass(frozen=True, slots=True)
class Point:
    """One value with its attributes, whose names are OpenTelemetry's."""

    attributes: Mapping[str, str | int]
    value: float | Distribution


@dataclasses.dataclass(frozen=True, slots=True)
class Measurement:
    """All values of one metric.

    Attributes:
        name: the name, with dots.
        kind: counter, gauge or histogram.
        unit: in UCUM notation: ``s``, ``By``, ``{call}``; empty for none.
        description: one sentence.
        labels: the names of all attributes that the points may have.
        points: the values.
    """

    name: str
    kind: MetricKind
    unit: str
    description: str
    labels: Sequence[str] = ()
    points: Sequence[Point] = ()
