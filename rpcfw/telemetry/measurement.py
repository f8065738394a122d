"""A representation of metrics that is shared by the Prometheus and OpenTelemetry exporters.

Names and units follow OpenTelemetry, for example `rpc.server.call.duration` in `s`. Exporters convert them as needed.
"""

import dataclasses
import enum
import itertools
import math
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence

from rpcfw._core.checks.arguments import check_number

DURATIONS_S = (0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0)
"""The histogram bounds that OpenTelemetry recommends for call durations."""
PROMETHEUS_UNITS = {"s": "seconds", "By": "bytes", "": ""}


def prometheus_name(name: str) -> str:
    """Convert an OpenTelemetry name to a Prometheus name."""
    return name.replace(".", "_")


def check_buckets(buckets_s: Iterable[float]) -> tuple[float, ...]:
    """Validate histogram bucket bounds and return them as a tuple, without a trailing `math.inf`.

    Raises:
        ValueError: If the bounds are not positive and increasing.
    """
    if isinstance(buckets_s, str) or not isinstance(buckets_s, Iterable):
        raise TypeError(
            f"buckets_s must be a sequence of durations in seconds, such as [0.001, 0.1, 10], got {buckets_s!r}"
        )
    bounds = list(buckets_s)
    if bounds and bounds[-1] == math.inf:  # every histogram has this bucket
        bounds.pop()
    for bound in bounds:
        check_number(bound, "buckets_s")
    if not bounds or not all(low < high for low, high in itertools.pairwise([0, *bounds, math.inf])):
        raise ValueError(
            f"buckets_s must contain positive numbers in increasing order, such as [0.001, 0.1, 10], "
            f"got {buckets_s!r}"
        )
    return tuple(map(float, bounds))


class MetricKind(enum.Enum):
    """The kind of a metric."""

    COUNTER = "counter"
    """A metric whose value only increases."""
    GAUGE = "gauge"
    """A metric whose value can go up and down."""
    HISTOGRAM = "histogram"


class Distribution:
    """A histogram with fixed bucket bounds.

    Attributes:
        bounds: The inclusive upper bounds of the buckets.
        buckets: The number of values in each bucket. The extra last bucket counts values above all bounds.
        total: The sum of all values.
    """

    __slots__ = ("bounds", "buckets", "total")

    def __init__(self, bounds: Sequence[float] = DURATIONS_S) -> None:
        self.bounds = bounds
        self.buckets = [0] * (len(bounds) + 1)
        self.total = 0.0

    @property
    def count(self) -> int:
        """The number of values recorded in the histogram."""
        return sum(self.buckets)

    def add(self, value: float) -> None:
        """Record a value in the histogram."""
        self.buckets[bisect_left(self.bounds, value)] += 1
        self.total += value

    def merge(self, other: Distribution) -> None:
        """Add all values of a histogram with the same bounds."""
        self.buckets = [own + added for own, added in zip(self.buckets, other.buckets, strict=True)]
        self.total += other.total

    def since(self, earlier: Distribution) -> Distribution:
        """Return the values that were recorded after an earlier state of this histogram."""
        added = Distribution(self.bounds)
        added.buckets = [own - old for own, old in zip(self.buckets, earlier.buckets, strict=True)]
        added.total = self.total - earlier.total
        return added


@dataclasses.dataclass(frozen=True, slots=True)
class Point:
    """A metric value and its OpenTelemetry attributes."""

    attributes: Mapping[str, str | int]
    value: float | Distribution


@dataclasses.dataclass(frozen=True, slots=True)
class Measurement:
    """A metric and all of its values.

    Attributes:
        name: The dotted metric name.
        kind: Counter, gauge or histogram.
        unit: The unit in UCUM notation, such as `s`, `By` or `{call}`. May be empty.
        description: A one-sentence description.
        labels: The names of all attributes that the points may have.
        points: The values.
    """

    name: str
    kind: MetricKind
    unit: str
    description: str
    labels: Sequence[str] = ()
    points: Sequence[Point] = ()
