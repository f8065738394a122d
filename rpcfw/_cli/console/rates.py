"""Computes call rates and latency percentiles from the totals that servers report. There is no I/O here."""

from __future__ import annotations

import dataclasses
import re
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from rpcfw.telemetry.statistics import BOUNDS_S, Report, Totals

_REPORTS = 5
"""The number of reports that a rate covers, which is about five seconds."""
_WINDOW_S = 7.0
"""A rate covers fewer reports if they span more than this, as in a large fleet, but always at least two."""
_SPAN_S, _STEP_S = 900, 5
_MAX_LINES = 6
"""The number of versions that a timeline records at a time. The least busy ones are counted together."""
_OTHER = "(other)"
_TRACE_ID = re.compile("[0-9a-f]{32}")
_INCOMPATIBLE = ("UNIMPLEMENTED", "FAILED_PRECONDITION")
"""The codes of calls that a client may reject without sending them, so that no server counts them."""
_MAX_ERROR_KINDS = 50
"""The kinds of error that a service records per minute. The rest are counted together."""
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
        while len(self._reports) > 2 and report.at - self._reports[0].at > _WINDOW_S:
            self._reports.popleft()
        first, self.process = self._reports[0], report.process
        if (seconds := report.at - first.at) > 0.001:
            self.incoming = _rates(first.incoming, report.incoming, seconds)
            self.outgoing = _rates(first.outgoing, report.outgoing, seconds)


class ErrorKind(NamedTuple):
    """The errors that are counted together. `server` is "" if a caller reported them."""

    server: str
    path: str
    code: str
    exception: str = ""


@dataclasses.dataclass(slots=True)
class Occurrences:
    """The number of errors of one kind, the time of the latest, and the latest trace."""

    count: int = 0
    at: float = 0.0
    trace_id: str = ""

    def add(self, later: Occurrences) -> None:
        """Add more recent errors."""
        self.count += later.count
        self.at = later.at
        self.trace_id = later.trace_id or self.trace_id


class ErrorCounts:
    """Counts each error once, even if a server misses polls, registers again or has several addresses."""

    def __init__(self, now: float) -> None:
        self._began = now
        self._seen: dict[str, tuple[float, Counter[ErrorKind]]] = {}
        self._new: dict[ErrorKind, Occurrences] = defaultdict(Occurrences)

    def add(self, now: float, report: Report) -> None:
        """Count the errors since the last report, or all errors of a server that started after the console."""
        is_new = report.uptime_s is not None and report.uptime_s < min(now - self._began, _SPAN_S)
        for server, methods in ((report.server, report.incoming), ("", report.outgoing)):
            counts, traces = _errors_of(server, methods)
            _, seen = self._seen.get(server or report.process, (0, Counter() if is_new else counts))
            for kind, count in (counts - seen).items():
                self._new[kind].add(Occurrences(count, now, traces.get(kind, "")))
            self._seen[server or report.process] = now, seen | counts

    def take(self, now: float) -> dict[ErrorKind, Occurrences]:
        """Return and clear the new errors."""
        self._seen = {key: seen for key, seen in self._seen.items() if now - seen[0] <= _SPAN_S}
        found, self._new = self._new, defaultdict(Occurrences)
        return found


def _errors_of(server: str, methods: Mapping[str, Totals]) -> tuple[Counter[ErrorKind], dict[ErrorKind, str]]:
    """Return the total and the trace ID of each kind of error. Older servers report no causes, or even no codes."""
    counts = Counter[ErrorKind]()
    traces: dict[ErrorKind, str] = {}
    for path, totals in methods.items():
        for code, count in (totals.codes or {"": totals.errors}).items():
            if server or code in _INCOMPATIBLE:
                counts[ErrorKind(server, path, code)] = count
        for cause in totals.causes:
            kind = ErrorKind(server, path, cause.code, cause.exception)
            counts[kind] += cause.count
            counts[ErrorKind(server, path, cause.code)] -= cause.count
            if _TRACE_ID.fullmatch(cause.trace_id):
                traces[kind] = cause.trace_id
    return counts, traces


class Timeline:
    """The rates and errors of one service in the last 15 minutes. Its size is bounded."""

    def __init__(self) -> None:
        self._points: deque[tuple[Any, ...]] = deque(maxlen=_SPAN_S // _STEP_S)
        self._errors: deque[tuple[float, dict[tuple[str, ...], Occurrences]]] = deque(maxlen=_SPAN_S // 60)

    def add(self, now: float, versions: Mapping[str, Rate]) -> None:
        """Record the current rate of each version, replacing earlier ones in the same step."""
        if self._points and self._points[-1][0] // _STEP_S == now // _STEP_S:
            self._points.pop()
        lines = sorted(versions.items(), key=lambda line: -line[1].calls)
        if len(lines) > _MAX_LINES:
            rest = total(rate for _, rate in lines[_MAX_LINES - 1 :])
            lines[_MAX_LINES - 1 :] = [(_OTHER, rest)]
        by_version = {version[:100]: rate.document() for version, rate in lines}
        self._points.append((now, *total(versions.values()).document().values(), by_version))

    def add_errors(self, kind: tuple[str, ...], errors: Occurrences) -> None:
        """Count errors of one version, method, code and exception type."""
        if not self._errors or errors.at - self._errors[-1][0] >= 60:
            self._errors.append((errors.at, defaultdict(Occurrences)))
        _, minute = self._errors[-1]
        kind = tuple(text[:100] for text in kind)
        if kind not in minute and len(minute) >= _MAX_ERROR_KINDS:
            kind = (_OTHER,) * len(kind)
        minute[kind].add(errors)

    def document(self, now: float) -> dict[str, Any]:
        """Return the points of the charts, and the errors.

        A point is [age, calls, errors, p50, p99, rates by version]. An error is [version, method, code, count, age,
        exception type, trace ID].
        """
        errors: dict[tuple[str, ...], Occurrences] = defaultdict(Occurrences)
        for began, minute in self._errors:
            if now - began <= _SPAN_S:
                for kind, each in minute.items():
                    errors[kind].add(each)
        rows = [
            [version, method, code, each.count, round(now - each.at), exception, each.trace_id]
            for (version, method, code, exception), each in errors.items()
        ]
        points = [[round(now - at, 1), *rest] for at, *rest in self._points if now - at <= _SPAN_S]
        return {"points": points, "errors": rows}


def _rates(before: Mapping[str, Totals], after: Mapping[str, Totals], seconds: float) -> dict[str, Rate]:
    found = {}
    for path, new in after.items():
        old = before.get(path, _NO_CALLS)
        if new.calls > old.calls:
            rate = found[path] = Rate((new.calls - old.calls) / seconds, (new.errors - old.errors) / seconds)
            for index, count in (Counter(new.buckets) - Counter(old.buckets)).items():
                rate.buckets[index] = count / seconds
    return found
