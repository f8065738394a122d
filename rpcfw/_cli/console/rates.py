"""Computes call rates and latency percentiles from the totals that servers report. There is no I/O here."""

from __future__ import annotations

import dataclasses
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping
from typing import Any

from rpcfw.telemetry.statistics import BOUNDS_S, Report, Totals

_REPORTS = 5
"""The number of reports that a rate covers, which is about five seconds."""
_SPAN_S, _STEP_S = 900, 5
_MAX_ERROR_KINDS = 50
"""The combinations of version, method and code that a service records per minute. The rest are counted together."""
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
            if (left := left - count) <= 0:
                low, high = (BOUNDS_S[min(max(at, 0), len(BOUNDS_S) - 1)] for at in (index - 1, index))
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
        first, self.process = self._reports[0], report.process
        if (seconds := report.at - first.at) > 0.001:
            self.incoming = _rates(first.incoming, report.incoming, seconds)
            self.outgoing = _rates(first.outgoing, report.outgoing, seconds)


class ErrorCounts:
    """Counts each error once, even if a server misses polls, registers again or has several addresses."""

    def __init__(self, now: float) -> None:
        self._began = now
        self._seen: dict[str, tuple[float, Counter[tuple[str, str]]]] = {}
        self._new: Counter[tuple[str, str, str]] = Counter()

    def add(self, now: float, report: Report) -> None:
        """Count the errors since the last report, or all errors of a server that started after the console."""
        is_new = report.uptime_s is not None and report.uptime_s < min(now - self._began, _SPAN_S)
        for server, methods in ((report.server, report.incoming), ("", report.outgoing)):
            counts = Counter[tuple[str, str]]()
            for path, totals in methods.items():
                for code, count in (totals.codes or {"": totals.errors}).items():  # older servers have none
                    if server or code in ("UNIMPLEMENTED", "FAILED_PRECONDITION"):  # may never be sent
                        counts[path, code] = count
            _, seen = self._seen.get(server or report.process, (0, Counter() if is_new else counts))
            self._new.update({(server, *kind): count for kind, count in (counts - seen).items()})
            self._seen[server or report.process] = now, seen | counts

    def take(self, now: float) -> Counter[tuple[str, str, str]]:
        """Return and clear the new errors by server, path and code. The server is "" if a caller reported them."""
        self._seen = {key: seen for key, seen in self._seen.items() if now - seen[0] <= _SPAN_S}
        found, self._new = self._new, Counter()
        return found


class Timeline:
    """The rates and errors of one service in the last 15 minutes. Its size is bounded."""

    def __init__(self) -> None:
        self._points: deque[tuple[Any, ...]] = deque(maxlen=_SPAN_S // _STEP_S)
        self._errors: deque[tuple[float, dict[tuple[str, ...], tuple[int, float]]]] = deque(
            maxlen=_SPAN_S // 60
        )

    def add(self, now: float, rate: Rate) -> None:
        """Record the current rate, replacing an earlier one in the same step."""
        if self._points and self._points[-1][0] // _STEP_S == now // _STEP_S:
            self._points.pop()
        self._points.append((now, *rate.document().values()))

    def add_errors(self, now: float, kind: tuple[str, ...], count: int) -> None:
        """Count errors of one version, method and code."""
        if not self._errors or now - self._errors[-1][0] >= 60:
            self._errors.append((now, {}))
        counts, kind = self._errors[-1][1], tuple(text[:100] for text in kind)
        if kind not in counts and len(counts) >= _MAX_ERROR_KINDS:
            kind = ("(other)",) * 3
        counts[kind] = counts.get(kind, (0, 0))[0] + count, now

    def document(self, now: float) -> dict[str, Any]:
        """Return points of [age, calls, errors, p50, p99], and errors of [version, method, code, count, age]."""
        errors: dict[tuple[str, ...], tuple[int, int]] = {}
        for began, counts in self._errors:
            for kind, (count, at) in counts.items() if now - began <= _SPAN_S else ():
                errors[kind] = errors.get(kind, (0, 0))[0] + count, round(now - at)
        points = [[round(now - at, 1), *rest] for at, *rest in self._points if now - at <= _SPAN_S]
        return {"points": points, "errors": [[*kind, *rest] for kind, rest in errors.items()]}


def _rates(before: Mapping[str, Totals], after: Mapping[str, Totals], seconds: float) -> dict[str, Rate]:
    found = {}
    for path, new in after.items():
        old = before.get(path, _NO_CALLS)
        if new.calls > old.calls:
            rate = found[path] = Rate((new.calls - old.calls) / seconds, (new.errors - old.errors) / seconds)
            for index, count in (Counter(new.buckets) - Counter(old.buckets)).items():
                rate.buckets[index] = count / seconds
    return found
