"""Formats the results of `rpcfw bench` as text or JSON."""

import dataclasses
import math
import platform
from typing import Any

import rpcfw
from rpcfw._cli.bench.generator import BUSY_POLL_BELOW, BenchTarget
from rpcfw._cli.bench.histogram import Histogram
from rpcfw._cli.bench.load import LoadPlan
from rpcfw._cli.bench.results import Failures, Results
from rpcfw._cli.output import table_lines
from rpcfw._core.endpoint import without_password as shown
from rpcfw._core.text.printable import as_line

PERCENTILES = {"p50": 50.0, "p90": 90.0, "p99": 99.0, "p99.9": 99.9}
BOTTLENECK_CPU = 0.95
"""CPU utilization above which the client is considered the bottleneck."""
LATE_S = 0.001
"""The start delay, in seconds, above which a call is considered late. A warning is shown if over 10% are late."""
JUDGED_FROM_S = 0.25
"""Minimum test duration in seconds. Shorter tests never warn that the client was the bottleneck."""
_CHART_ROWS = 10
_BAR_WIDTH = 40
_EXAMPLE = 100
"""Maximum number of characters to show from an error message."""


@dataclasses.dataclass(frozen=True, slots=True)
class BenchReport:
    """The report of a finished or interrupted load test.

    Attributes:
        warm_up_s: The unmeasured warm-up time.
        results: The merged results of all processes.
    """

    target: BenchTarget
    plan: LoadPlan
    processes: int
    warm_up_s: float
    results: Results
    interrupted: bool

    def as_data(self) -> dict[str, Any]:
        """Return the report as JSON-compatible data for ``--json``. Latencies are in microseconds."""
        target, plan, results = self.target, self.plan, self.results
        return {
            "target": shown(target.url),
            "method": self._path,
            "loop": "closed" if plan.rate is None else "open",
            "in_flight": plan.in_flight,
            "rate": plan.rate,
            "connections": target.connections,
            "processes": self.processes,
            "typed": target.interface is not None,
            "warm_up_s": self.warm_up_s,
            "interrupted": self.interrupted,
            "duration_s": round(results.elapsed_s, 6),
            "calls": results.calls,
            "succeeded": results.latencies.count,
            "failed": results.failed,
            "not_started": results.not_started,
            "unfinished": results.unfinished,
            "calls_per_s": round(self._per_s(results.calls), 3),
            "succeeded_per_s": round(self._per_s(results.latencies.count), 3),
            "items": results.items,
            "items_per_s": round(self._per_s(results.items), 3),
            "latency_us": _summary(results.latencies) if results.latencies.count else None,
            "start_delay_us": _summary(results.delays) if results.delays.count else None,
            "errors": [
                {
                    "error": name,
                    "count": failures.count,
                    "mean_us": round(failures.total_s / failures.count * 1e6, 3),
                    "example": failures.example,
                }
                for name, failures in self._failures
            ],
            "nodes": dict(sorted(results.nodes.items())),
            "client_cpu": round(self._cpu, 4),
            "client_was_the_limit": bool(self._bottleneck_warning()),
            "python": platform.python_version(),
            "rpcfw": rpcfw.__version__,
        }

    def as_text(self) -> str:
        """Format the report as text."""
        results = self.results
        parts = [self._heading(), _aligned(self._facts())]
        if results.latencies.count:
            parts += [_latencies(results.latencies), _bars(results.latencies)]
        if results.errors:
            parts.append(self._errors())
        if len(results.nodes) > 1:
            parts.append(self._nodes())
        parts += [line for line in (self._bottleneck_warning(), self._not_started_warning()) if line]
        return "\n\n".join(parts)

    @property
    def _path(self) -> str:
        return f"{self.target.schema['service']}/{self.target.method}"

    @property
    def _failures(self) -> list[tuple[str, Failures]]:
        """Return the errors and their counts, with the most frequent error first."""
        return sorted(self.results.errors.items(), key=lambda item: (-item[1].count, item[0]))

    def _per_s(self, count: int) -> float:
        return count / self.results.elapsed_s if self.results.elapsed_s else 0.0

    @property
    def _cpu(self) -> float:
        """The average CPU utilization per process, as a fraction of one core."""
        return self.results.cpu_s / (self.results.elapsed_s or 1.0) / self.processes

    def _heading(self) -> str:
        plan = self.plan
        if plan.rate is None:
            how = f"{plan.in_flight:,} in flight"
        else:
            how = f"{plan.rate:,g} calls start per second, {plan.in_flight:,} in flight at most"
        parts = [how, _counted(self.target.connections, "connection")]
        if self.processes > 1:
            parts.append(_counted(self.processes, "process"))
        if self.target.interface:
            parts.append(f"typed as {self.target.interface}")
        if self.warm_up_s:
            parts.append(f"warm-up {self.warm_up_s:g} s")
        return "\n".join(map(as_line, (f"{self._path} at {shown(self.target.url)}", ", ".join(parts))))

    def _facts(self) -> list[tuple[str, str, str]]:
        """Return the rows of the benchmark's summary table, each with a label, a value and a comment."""
        results = self.results
        facts = [("calls", f"{results.calls:,}", "interrupted by Ctrl-C" if self.interrupted else "")]
        if results.failed:
            facts.append(("failed", f"{results.failed:,}", _percent(results.failed, results.calls)))
        if results.not_started:
            due = results.calls + results.not_started + results.unfinished
            facts.append(("not started", f"{results.not_started:,}", _percent(results.not_started, due)))
        if results.unfinished:
            facts.append(("unfinished", f"{results.unfinished:,}", "in progress at the end, not counted"))
        until = "" if self.interrupted or results.unfinished else "until the last call ended"
        facts.append(("duration", f"{results.elapsed_s:.2f} s", until))
        facts.append(("calls/s", f"{self._per_s(results.calls):,.0f}", ""))
        if results.failed:
            facts.append(("succeeded/s", f"{self._per_s(results.latencies.count):,.0f}", ""))
        if results.items:
            facts.append(("items", f"{results.items:,}", ""))
            facts.append(("items/s", f"{self._per_s(results.items):,.0f}", ""))
        core = "of a core" if self.processes == 1 else "of a core each"
        if self.plan.rate is not None:
            core += ", part of it spent on waiting for the next start time"
        facts.append(("client CPU", f"{self._cpu * 100:.0f} %", core))
        if self.plan.rate is not None and results.delays.count:
            p50, p99 = results.delays.percentiles(50, 99)
            # The leading "p50" labels the previous column, as in "began late  12.0 us  p50, p99 80.0 us, ...".
            worst = (
                f"p50, p99 {time_in_words(p99)}, max {time_in_words(results.delays.max)}; part of the latency"
            )
            facts.append(("began late", time_in_words(p50), worst))
        return facts

    def _errors(self) -> str:
        rows = [
            (
                name,
                f"{failures.count:,}",
                _percent(failures.count, self.results.calls),
                time_in_words(failures.total_s / failures.count),
                _cut(" ".join(failures.example.split())),
            )
            for name, failures in self._failures
        ]
        return table_lines(("ERROR", "CALLS", "SHARE", "AFTER", "FOR EXAMPLE"), rows)

    def _nodes(self) -> str:
        nodes = self.results.nodes
        rows = [
            (address, f"{count:,}", _percent(count, sum(nodes.values())))
            for address, count in sorted(nodes.items())
        ]
        return table_lines(("NODE", "CALLS", "SHARE"), rows)

    def _bottleneck_warning(self) -> str:
        """Return a warning if the client appears to be the bottleneck, otherwise an empty string."""
        more = self.processes * 2
        if self.results.elapsed_s < JUDGED_FROM_S:
            return ""
        if self.plan.rate is not None:
            if self.results.delays.percentile(90) < LATE_S:
                return ""
            return (
                "The client fell behind schedule, and the latencies include its delay: "
                f"try --processes {more}, or a less busy machine."
            )
        # With few calls in flight the client busy-polls, so high CPU usage does not indicate a bottleneck.
        if self._cpu < BOTTLENECK_CPU or self.plan.in_flight // self.processes < BUSY_POLL_BELOW:
            return ""
        return f"The client was the bottleneck: the server may be faster; try --processes {more}."

    def _not_started_warning(self) -> str:
        if not self.results.not_started:
            return ""
        return (
            f"{self.results.not_started:,} calls were not started because {self.plan.in_flight:,} were "
            "already in flight. The reported latencies exclude these calls and are therefore too low; lower "
            "--rate, or raise --in-flight."
        )


def _summary(histogram: Histogram) -> dict[str, float]:
    found = histogram.percentiles(*PERCENTILES.values())
    values = {"min": histogram.min, "mean": histogram.mean}
    values |= dict(zip(PERCENTILES, found, strict=True))
    values["max"] = histogram.max
    return {name: round(value * 1e6, 3) for name, value in values.items()}


def _latencies(histogram: Histogram) -> str:
    summary = _summary(histogram)
    unit, factor = _unit(summary["p50"] / 1e6)
    cells = [_significant(value / 1e6 * factor) for value in summary.values()]
    width = max(map(len, [*cells, *summary]))
    heads = "  ".join(f"{name:>{width}}" for name in summary)
    label = f"latency, {unit}"
    return f"{label}  {heads}\n{'':{len(label)}}  {'  '.join(f'{cell:>{width}}' for cell in cells)}"


def _bars(histogram: Histogram) -> str:
    """Draw the latency distribution as a bar chart with logarithmically spaced rows."""
    # A logarithmic scale cannot include 0, so it starts at one nanosecond or more.
    least, greatest = max(histogram.min, 1e-9), max(histogram.max, 1e-9)
    unit, factor = _unit(histogram.percentile(50))
    rows = min(_CHART_ROWS, histogram.count)
    bounds = [least * (greatest / least) ** ((row + 1) / rows) for row in range(rows)]
    counts = [0] * rows
    row = 0
    for low, high, values in histogram.buckets():
        while row < rows - 1 and (low + high) / 2 > bounds[row]:
            row += 1
        counts[row] += values
    # bounds that are close to each other differ only in later digits
    digits = 3 if greatest > 1.1 * least else 5
    cells = [f"{_significant(bound * factor, digits)} {unit}" for bound in bounds]
    numbers = [f"{count:,}" for count in counts]
    width, number_width, most = max(map(len, cells)), max(map(len, numbers)), max(counts)
    return "\n".join(
        f"up to {cell:>{width}}  {number:>{number_width}}  {'#' * math.ceil(count / most * _BAR_WIDTH)}".rstrip()
        for cell, number, count in zip(cells, numbers, counts, strict=True)
    )


def _aligned(facts: list[tuple[str, str, str]]) -> str:
    name_width = max(len(name) for name, _, _ in facts)
    width = max(len(value) for _, value, _ in facts)
    return "\n".join(
        f"{name:<{name_width}}  {value:>{width}}  {note}".rstrip() for name, value, note in facts
    )


def _unit(seconds: float) -> tuple[str, float]:
    """Return the display unit for a duration and the factor that converts seconds to it."""
    if seconds < 1e-3:
        return "us", 1e6
    if seconds < 1.0:
        return "ms", 1e3
    return "s", 1.0


def time_in_words(seconds: float) -> str:
    """Format a duration with three significant digits and a unit, such as ``238 us``."""
    unit, factor = _unit(seconds)
    return f"{_significant(seconds * factor)} {unit}"


def _significant(value: float, digits: int = 3) -> str:
    """Format a number with the given number of significant digits, without an exponent."""
    if value <= 0:
        return "0"
    return f"{value:,.{max(0, digits - 1 - math.floor(math.log10(value)))}f}"


def _cut(text: str) -> str:
    return text if len(text) <= _EXAMPLE else f"{text[: _EXAMPLE - 4]} ..."


def _percent(part: int, whole: int) -> str:
    share = part / (whole or 1) * 100
    return f"{share:.2g} %" if 0 < share < 1 else f"{share:.1f} %"


def _counted(number: int, what: str) -> str:
    return f"{number:,} {what}" if number == 1 else f"{number:,} {what}{'es' if what.endswith('s') else 's'}"
