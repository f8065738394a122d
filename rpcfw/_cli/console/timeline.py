"""Keeps the recent rates and errors of a service, for the console's charts. There is no I/O here.

The console keeps up to 50 kinds of error per service and minute.

If a chart has more than six versions, the least busy ones share the line `(other)`.
"""

from collections import defaultdict, deque
from collections.abc import Mapping
from typing import Any, NamedTuple

from rpcfw._cli.console.error_counts import SPAN_S, Occurrences
from rpcfw._cli.console.rates import Rate, total

_STEP_S = 5
"""The interval between the points of a chart."""
_MAX_LINES = 6
"""The number of versions that a timeline records at a time. The least busy ones are counted together."""
_OTHER = "(other)"
_MAX_ERROR_KINDS = 50
"""The kinds of error that a service records per minute. The rest are counted together."""
_MAX_NAME_CHARS = 100
"""Names come from the servers, and are truncated to limit the size of a timeline."""


class _Point(NamedTuple):
    """The figures from `Rate.document` at one time, for the whole service and for each version."""

    at: float
    overall: tuple[float | None, ...]  # calls, errors, p50 and p99
    by_version: dict[str, dict[str, Any]]


class _Minute(NamedTuple):
    began_at: float
    errors: dict[tuple[str, ...], Occurrences]


class Timeline:
    """The rates and errors of one service in the last 15 minutes. Its size is bounded."""

    def __init__(self) -> None:
        self._points: deque[_Point] = deque(maxlen=SPAN_S // _STEP_S)
        self._errors: deque[_Minute] = deque(maxlen=SPAN_S // 60)

    def add(self, now: float, versions: Mapping[str, Rate]) -> None:
        """Record the current rate of each version, replacing earlier ones in the same step."""
        if self._points and self._points[-1].at // _STEP_S == now // _STEP_S:
            self._points.pop()
        lines = sorted(versions.items(), key=lambda line: -line[1].calls)
        if len(lines) > _MAX_LINES:
            rest = total(rate for _, rate in lines[_MAX_LINES - 1 :])
            lines[_MAX_LINES - 1 :] = [(_OTHER, rest)]
        by_version = {version[:_MAX_NAME_CHARS]: rate.document() for version, rate in lines}
        overall = total(versions.values()).document()
        self._points.append(_Point(now, tuple(overall.values()), by_version))

    def add_errors(self, kind: tuple[str, ...], errors: Occurrences) -> None:
        """Count errors of one version, method, code and exception type."""
        if not self._errors or errors.at - self._errors[-1].began_at >= 60:
            self._errors.append(_Minute(errors.at, defaultdict(Occurrences)))
        minute = self._errors[-1].errors
        kind = tuple(text[:_MAX_NAME_CHARS] for text in kind)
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
            if now - began <= SPAN_S:
                for kind, each in minute.items():
                    errors[kind].add(each)
        rows = [
            [version, method, code, each.count, round(now - each.at), exception, each.trace_id]
            for (version, method, code, exception), each in errors.items()
        ]
        points = [
            [round(now - at, 1), *overall, by_version]
            for at, overall, by_version in self._points
            if now - at <= SPAN_S
        ]
        return {"points": points, "errors": rows}
