"""Summarizes the rounds of each transport as a row of the table."""

import dataclasses
import itertools
from collections.abc import Iterable, Mapping, Sequence
from statistics import median

from benchmarks import machine
from benchmarks.results import Round
from benchmarks.tables import Table, measured_on, number, rate, ratio_range, times
from benchmarks.transports.pacing import IN_FLIGHT
from benchmarks.transports.subjects import Case

_TITLE = f"Transports, with {IN_FLIGHT} calls in flight (latency: one call; CPU time: per call)"
_HEADER = (
    "Transport",
    "Calls per second",
    "Relative rate",
    "Range",
    "Latency",
    "Latency range",
    "Server CPU",
    "Client CPU",
    "Rate vs. bare echo",
)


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
        return ratio_range([self.lowest, self.highest])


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

    def rate_to(self, other: Row) -> Ratio:
        """Return the rate of this row divided by that of another."""
        return _rate_ratio(self.rounds[Case.RPCFW], other.rounds[Case.RPCFW])

    @property
    def latency_range(self) -> str:
        """The lowest and the highest latency of the rounds as text, or nothing if both read the same."""
        latencies = [each.p50 for each in self.rounds.get(Case.LATENCY, ()) if each.p50]
        if not latencies:
            return ""
        lowest = round(min(latencies))
        highest = round(max(latencies))
        return "" if lowest == highest else f"{lowest:,} to {highest:,} µs"


def summarize(title: str, rounds: Mapping[Case, Sequence[Round]]) -> Row:
    """Return the row for the rounds of a transport."""
    ours = rounds[Case.RPCFW]
    return Row(
        title=title,
        calls_per_s=median(each.per_s for each in ours),
        latency_us=_median(each.p50 for each in rounds.get(Case.LATENCY, ())),
        server_cpu_us=_median(each.server_cpu_us for each in ours),
        client_cpu_us=_median(each.client_cpu_us for each in ours),
        rate_to_bare=_rate_ratio(ours, rounds[Case.BARE]),
        server_cpu_to_reply=_cpu_ratio(ours, rounds.get(Case.REPLY, ())),
        rounds=rounds,
    )


def _median(values: Iterable[float | None]) -> float | None:
    measured = [value for value in values if value]
    return median(measured) if measured else None


def _rate_ratio(rounds: Sequence[Round], others: Sequence[Round]) -> Ratio:
    return Ratio.of([each.per_s / other.per_s for each, other in zip(rounds, others, strict=True)])


def _cpu_ratio(one_way: Sequence[Round], replies: Sequence[Round]) -> Ratio | None:
    pairs = zip(one_way, replies, strict=False)
    ratios = [each.server_cpu_us / reply.server_cpu_us for each, reply in pairs if reply.server_cpu_us]
    return Ratio.of(ratios) if ratios else None


def microseconds(value: float | None) -> str:
    """Format a duration, or a dash if it was not measured."""
    return "-" if value is None else f"{number(value)} µs"


def table(rows: Sequence[Row]) -> Table:
    """Return the table of a run. Rates are relative to the first row."""
    cells = []
    for row in rows:
        relative = row.rate_to(rows[0])
        cells.append(
            [
                row.title,
                rate(row.calls_per_s),
                times(relative.median),
                relative.range,
                microseconds(row.latency_us),
                row.latency_range,
                microseconds(row.server_cpu_us),
                microseconds(row.client_cpu_us),
                times(row.rate_to_bare.median),
            ]
        )
    return Table(_TITLE, _HEADER, cells)


def short_table(rows: Sequence[Row]) -> Table:
    """Return the README's table, which has only the rate and the latency."""
    cells = [
        [row.title, rate(row.calls_per_s), microseconds(row.latency_us), row.latency_range] for row in rows
    ]
    return Table(_TITLE, ("Transport", "Calls per second", "Latency", "Latency range"), cells)


def level_rates(rows: Sequence[Row]) -> str:
    """Return a sentence that names the pairs of transports whose order differs between rounds."""
    pairs = []
    for first, second in itertools.combinations(rows, 2):
        ratio = first.rate_to(second)
        if ratio.lowest <= 1 <= ratio.highest:
            pairs.append(f'"{first.title}" and "{second.title}"')
    if not pairs:
        return "The rates were in the same order in every round."
    return f"These rates are level, because each was the higher one in some round: {'; '.join(pairs)}."


def notes(rows: Sequence[Row]) -> str:
    """Return the list below the terminal's table: level rates, the cost of one-way calls and the method."""
    lines = [level_rates(rows)]
    lines += [
        f"{row.title}: the server uses {times(ratio.median)} the CPU time of a call with a reply over TCP."
        for row in rows
        if (ratio := row.server_cpu_to_reply)
    ]
    lines.append(
        "Figures and ratios are medians of the rounds. A range shows the lowest and the highest round."
    )
    lines.append(caption(rows))
    return "\n".join(f"- {line}" for line in lines)


def caption(rows: Sequence[Row]) -> str:
    """Return the rounds, the machine and the version of a run."""
    rounds = min(len(row.rounds[Case.RPCFW]) for row in rows)
    hardware = "{cpu}, {cores} cores, {python}".format_map(machine.described())
    return measured_on(rounds, hardware, machine.versions()["rpcfw"])
