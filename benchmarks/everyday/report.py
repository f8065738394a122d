"""A measurement as a table and as a JSON document."""

from __future__ import annotations

from statistics import median

from benchmarks import machine
from benchmarks.everyday.cases import Row
from benchmarks.everyday.rounds import Measurement
from benchmarks.results import RPCFW, Series
from benchmarks.tables import Table, number, times

_HEADER = ("Row", "rpcfw", "Peer", "Peer's time", "Ratio", "Range", "Goal", "Result")


def table(measurement: Measurement) -> Table:
    """Return a table with the times, the ratio and the goal of each row."""
    rows = [_cells(row, series) for row, series in measurement.series.items()]
    met = sum(bool(series.met) for series in measurement.series.values())
    versions = ", ".join(f"{name} {version}" for name, version in measurement.versions.items())
    notes = [
        f"{met} of {len(rows)} goals met. Values are medians, and ratios are computed within a round.",
        "{cpu}, {cores} cores, {python}".format_map(machine.described()),
        versions,
    ]
    title = "Server CPU time in microseconds, per call or startup, with one call in flight"
    return Table(title, _HEADER, rows, "\n  ".join(notes))


def document(measurement: Measurement) -> dict[str, object]:
    """Return the results with the times of every round, for `json.dumps`."""
    rows = [_entry(row, series) for row, series in measurement.series.items()]
    return {"machine": machine.described(), "versions": measurement.versions, "rows": rows}


def _cells(row: Row, series: Series) -> list[str]:
    peer = row.pairing.peer
    return [
        f"{row.pairing.title:<7}  {row.case.title}",
        number(median(series.cpu_us(RPCFW))),
        peer,
        number(median(series.cpu_us(peer))),
        times(median(series.ratios)),
        f"{min(series.ratios):.2f}-{max(series.ratios):.2f}",
        f"<= {row.pairing.at_most:.1f}x",
        "met" if series.met else "missed",
    ]


def _entry(row: Row, series: Series) -> dict[str, object]:
    return {
        "protocol": row.pairing.protocol,
        "kind": row.case.work,
        "size": row.case.size or None,
        "peer": row.pairing.peer,
        "ratio": round(median(series.ratios), 4),
        "at_most": row.pairing.at_most,
        "met": series.met,
        "cpu_us": {subject: series.cpu_us(subject) for subject in series.rounds},
    }
