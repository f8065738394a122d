"""Computes call rates and latency percentiles from the totals that servers report. There is no I/O here."""

import dataclasses
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping
from typing import Any

from rpcfw.telemetry.statistics import BOUNDS_S, Report, Totals

_REPORTS = 5
"""The number of reports that a rate covers, which is about five seconds."""
_WINDOW_S = 7.0
"""A rate covers fewer reports if they span more than this, as in a large fleet, but always at least two."""
_NO_CALLS = Totals(0, 0, {})


@dataclasses.dataclass(slots=True)
class Rate:
    """Calls and errors per second, and the calls per second in each duration bucket."""

    calls: float = 0.0
    errors: float = 0.0
    buckets: defaultdict[int, float] = dataclasses.field(default_factory=lambda: defaultdict(float))

    def add(self, other: Rate) -> None:
        """Add the calls of another rate."""
        self.calls += other.calls
        self.errors += other.errors
        for index, count in other.buckets.items():
            self.buckets[index] += count

    def document(self) -> dict[str, Any]:
        """Return the figures that the page shows."""
        percentiles = {"p50_ms": self._percentile_ms(0.5), "p99_ms": self._percentile_ms(0.99)}
        return {"calls": round(self.calls, 2), "errors": round(self.errors, 2), **percentiles}

    def _percentile_ms(self, share: float) -> float | None:
        """Return a percentile, interpolated within its bucket, or None if there are no calls."""
        left = share * sum(self.buckets.values())
        for index, count in sorted(self.buckets.items()):
            left -= count
            if left <= 0:
                # The first bucket has no lower bound and the last has no upper bound, so use the nearest bound.
                low, high = (BOUNDS_S[min(max(at, 0), len(BOUNDS_S) - 1)] for at in (index - 1, index))
                # `left` is now zero or negative, so this moves back from the bucket's upper bound.
                return round(1000 * (high + (high - low) * left / count), 3)
        return None


def total(rates: Iterable[Rate]) -> Rate:
    """Return the sum of several rates."""
    found = Rate()
    for rate in rates:
        found.add(rate)
    return found


class Window:
    """The recent reports of one server process, and the rates of its methods by path."""

    def __init__(self) -> None:
        self._reports: deque[Report] = deque(maxlen=_REPORTS)
        self.process = ""
        self.versions: dict[str, str] = {}
        self.incoming: dict[str, Rate] = {}
        self.outgoing: dict[str, Rate] = {}

    def add(self, report: Report) -> None:
        """Add a report and update the rates."""
        self.versions = report.versions
        self._reports.append(report)
        while len(self._reports) > 2 and report.at - self._reports[0].at > _WINDOW_S:
            self._reports.popleft()
        self.process = report.process
        first = self._reports[0]
        # The first report spans no time. Do not divide by zero, or by an interval close to it.
        if (seconds := report.at - first.at) > 0.001:
            self.incoming = _rates(first.incoming, report.incoming, seconds)
            self.outgoing = _rates(first.outgoing, report.outgoing, seconds)


def _rates(before: Mapping[str, Totals], after: Mapping[str, Totals], seconds: float) -> dict[str, Rate]:
    found = {}
    for path, new in after.items():
        old = before.get(path, _NO_CALLS)
        if new.calls > old.calls:
            rate = found[path] = Rate((new.calls - old.calls) / seconds, (new.errors - old.errors) / seconds)
            for index, count in (Counter(new.buckets) - Counter(old.buckets)).items():
                rate.buckets[index] = count / seconds
    return found
