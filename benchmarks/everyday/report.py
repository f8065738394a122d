"""A measurement as tables and as a JSON document."""

from statistics import median

from benchmarks import machine
from benchmarks.everyday.cases import Row, Section
from benchmarks.everyday.rounds import Measurement
from benchmarks.results import RPCFW, Series
from benchmarks.tables import Table, number, ratio_range, times

_HEADER = ("Row", "rpcfw", "Compared with", "Its time", "Ratio", "Range", "Goal", "Result")
_TITLES = {
    Section.PLAIN: "Server CPU time in microseconds, per call or startup, with one call in flight",
    Section.FEATURES: "Server CPU time in microseconds per call, with and without a feature",
    Section.TOGETHER: "Server CPU time in microseconds per call, with a session, a middleware and a JWT",
    Section.SHAPES: "Server CPU time in microseconds per call, for subclasses and envelopes",
    Section.VALUES: "Server CPU time in microseconds per call, for results without models",
}
_VERDICTS = {True: "met", False: "missed", None: ""}


def text(measurement: Measurement) -> str:
    """Return a table for each measured section, followed by the number of goals met and the environment."""
    tables = [_table(measurement, section) for section in Section]
    verdicts = [series.met for series in measurement.series.values() if series.met is not None]
    notes = [
        f"{sum(verdicts)} of {len(verdicts)} goals met. Figures and ratios are medians of the rounds.",
        hardware(),
        ", ".join(f"{name} {version}" for name, version in measurement.versions.items()),
    ]
    parts = [table.text() for table in tables if table.rows]
    return "\n\n".join([*parts, "\n".join(notes)])


def hardware() -> str:
    """Return the processor, the number of cores and the Python version."""
    return "{cpu}, {cores} cores, {python}".format_map(machine.described())


def goal(row: Row) -> str:
    """Return the highest acceptable ratio of a row, or an empty string if it has no goal."""
    if row.pairing.at_most is None:
        return ""
    return f"<= {row.pairing.at_most}x"


def document(measurement: Measurement) -> dict[str, object]:
    """Return the results with the times of every round, for `json.dumps`."""
    rows = [_entry(row, series) for row, series in measurement.series.items()]
    return {"machine": machine.described(), "versions": measurement.versions, "rows": rows}


def _table(measurement: Measurement, section: Section) -> Table:
    rows = [_cells(row, series) for row, series in measurement.series.items() if row.section is section]
    return Table(_TITLES[section], _HEADER, rows)


def _cells(row: Row, series: Series) -> list[str]:
    peer = row.pairing.peer
    return [
        f"{row.pairing.title:<7}  {row.title}",
        number(median(series.cpu_us(RPCFW))),
        peer,
        number(median(series.cpu_us(peer))),
        times(median(series.ratios)),
        ratio_range(series.ratios),
        goal(row),
        _VERDICTS[series.met],
    ]


def _entry(row: Row, series: Series) -> dict[str, object]:
    return {
        "protocol": row.pairing.protocol,
        "kind": row.case.work,
        "size": row.case.size or None,
        "feature": row.case.feature,
        "in_flight": row.case.in_flight,
        "peer": row.pairing.peer,
        "ratio": round(median(series.ratios), 4),
        "at_most": row.pairing.at_most,
        "met": series.met,
        "cpu_us": {subject: series.cpu_us(subject) for subject in series.rounds},
    }
