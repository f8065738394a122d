"""Writes the picture's caption into the manual, and the rows that the picture omits into benchmarks/README.md."""

from collections.abc import Mapping
from pathlib import Path

from benchmarks.everyday import report
from benchmarks.everyday.cases import Row, Section
from benchmarks.everyday.rounds import Measurement
from benchmarks.page import body, with_section
from benchmarks.results import RPCFW, Series
from benchmarks.tables import Table, measured_on, ratio_with_range

_HEADER = ("Call", "Compared with", "Native", "JSON")
_PICTURE = "![Server CPU time relative to FastAPI and grpcio](../images/benchmark-everyday.svg)"


def write(measurement: Measurement, page: Path, readme: Path) -> None:
    """Replace the text between the markers of both files with the results of a complete run."""
    series = measurement.series
    rounds = min(len(each.ratios) for each in series.values())
    caption = measured_on(rounds, report.hardware(), measurement.versions[RPCFW])
    _replace(page, "picture", f"{_PICTURE}\n\n{caption}")
    for table in (_table(series, Section.FEATURES), _table(series, Section.TOGETHER), _shapes_table(series)):
        _replace(readme, table.title, f"{body(table)}\n\n{caption}")


def _replace(file: Path, name: str, text: str) -> None:
    old = file.read_text(encoding="utf-8")
    file.write_text(with_section(old, f"everyday: {name}", text), encoding="utf-8")


def _table(series: Mapping[Row, Series], section: Section) -> Table:
    """Return a table with both protocols side by side."""
    rows = [row for row in series if row.section is section]
    over_json = {row.case: series[row] for row in rows if row.pairing.protocol == "json"}
    cells = [
        [
            row.title,
            row.pairing.peer,
            ratio_with_range(series[row].ratios),
            ratio_with_range(over_json[row.case].ratios),
        ]
        for row in rows
        if row.pairing.protocol == "native"
    ]
    return Table(section, _HEADER, cells)


def _shapes_table(series: Mapping[Row, Series]) -> Table:
    rows = [row for row in series if row.section is Section.SHAPES]
    cells = [[row.title, row.pairing.peer, ratio_with_range(series[row].ratios)] for row in rows]
    return Table(Section.SHAPES, ("Call", "Compared with", "JSON"), cells)
