"""Summarizes the rounds of each transport as a row of the table."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from statistics import median

from benchmarks import machine
from benchmarks.report import comparison
from benchmarks.results import Round
from benchmarks.tables import Table, measured_on, number, rate, times
from benchmarks.transports.pacing import IN_FLIGHT
from benchmarks.transports.subjects import Case

_TITLE = f"Transports, with {IN_FLIGHT} calls in flight (latency: one call; CPU time: per call)"
_HEADER = (
    "Transport",
    "Calls per second",
    "Latency",
    "Server CPU",
    "Client CPU",
    "Rate vs. bare echo",
    "Range",
)
_RELATIVE_HEADER = ("Transport", "Rate", "Range", "Latency", "Server CPU", "Client CPU", "Rate vs. bare echo")


@dataclasses.dataclass(frozen=True, slots=True)
class Ratio:
    """A ratio that is computed within each round."""

    median: float
    lowest: float
    highest: float

    @classmethod
    def of(cls, ratios: Sequence[float]) -> Ratio:
        """Summarize the ratios of all rounds."""
        return cls(median(ratios), min(ratios), max(ratios))

    @property
    def range(self) -> str:
        """The lowest and the highest ratio, as text."""
        return f"{times(self.lowest)} to {times(self.highest)}"


@dataclasses.dataclass(frozen=True, slots=True)
class Row:
    """The medians of one transport. A figure that was not measured is None."""

    title: str
    calls_per_s: float
    latency_us: float | None
    server_cpu_us: float | None
    client_cpu_us: float | None
    rate_to_bare: Ratio
    server_cpu_to_reply: Ratio | None
    rounds: Mapping[Case, Sequence[Round]]


def summarize(title: str, rounds: Mapping[Case, Sequence[Round]]) -> Row:
    """Return the row for the rounds of a transport."""
    ours = rounds[Case.RPCFW]
    with_bare = zip(ours, rounds[Case.BARE], strict=True)
    return Row(
        title=title,
        calls_per_s=median(each.per_s for each in ours),
        latency_us=_median(each.p50 for each in rounds.get(Case.LATENCY, ())),
        server_cpu_us=_median(each.server_cpu_us for each in ours),
        client_cpu_us=_median(each.client_cpu_us for each in ours),
        rate_to_bare=Ratio.of([each.per_s / bare.per_s for each, bare in with_bare]),
        server_cpu_to_reply=_cpu_ratio(ours, rounds.get(Case.REPLY, ())),
        rounds=rounds,
    )


def _median(values: Iterable[float | None]) -> float | None:
    measured = [value for value in values if value]
    return median(measured) if measured else None


def _cpu_ratio(one_way: Sequence[Round], replies: Sequence[Round]) -> Ratio | None:
    pairs = zip(one_way, replies, strict=False)
    ratios = [each.server_cpu_us / reply.server_cpu_us for each, reply in pairs if reply.server_cpu_us]
    return Ratio.of(ratios) if ratios else None


def microseconds(value: float | None) -> str:
    """Format a duration, or a dash if it was not measured."""
    return "-" if value is None else f"{number(value)} µs"


def table(rows: Collection[Row]) -> Table:
    """Return the table of a run."""
    cells = [
        [
            row.title,
            rate(row.calls_per_s),
            microseconds(row.latency_us),
            microseconds(row.server_cpu_us),
            microseconds(row.client_cpu_us),
            times(row.rate_to_bare.median),
            row.rate_to_bare.range,
        ]
        for row in rows
    ]
    return Table(_TITLE, _HEADER, cells)


def relative_table(rows: Collection[Row], baseline: Row) -> Table:
    """Return the table with each figure relative to one row. The manual has the absolute figures in another table."""

    def compared(row: Row, case: Case, figure: Callable[[Round], float | None]) -> list[str]:
        ours = [figure(each) for each in row.rounds.get(case, ())]
        return comparison(ours, [figure(each) for each in baseline.rounds[case]])

    cells = [
        [
            row.title,
            *compared(row, Case.RPCFW, lambda each: each.per_s),
            compared(row, Case.LATENCY, lambda each: each.p50)[0],
            compared(row, Case.RPCFW, lambda each: each.server_cpu_us)[0],
            compared(row, Case.RPCFW, lambda each: each.client_cpu_us)[0],
            times(row.rate_to_bare.median),
        ]
        for row in rows
    ]
    return Table(_TITLE, _RELATIVE_HEADER, cells)


def notes(rows: Collection[Row]) -> str:
    """Return the list below the terminal's table: the cost of one-way calls, the method and the machine."""
    lines = [
        f"- {row.title}: the server uses {times(ratio.median)} the CPU time of a call with a reply over TCP "
        f"({ratio.range})."
        for row in rows
        if (ratio := row.server_cpu_to_reply)
    ]
    lines.append(
        "- Figures and ratios are medians of the rounds. A range shows the lowest and the highest ratio."
    )
    lines.append(f"- {caption(rows)}")
    return "\n".join(lines)


def caption(rows: Collection[Row]) -> str:
    """Return the rounds, the machine and the version of a run."""
    rounds = min(len(row.rounds[Case.RPCFW]) for row in rows)
    hardware = "{cpu}, {cores} cores, {python}".format_map(machine.described())
    return measured_on(rounds, hardware, machine.versions()["rpcfw"])
