"""Writes the ratios of the rows that the picture omits into the manual's page of benchmarks."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from statistics import median

from benchmarks.everyday import report
from benchmarks.everyday.cases import Row, Section
from benchmarks.page import with_section
from benchmarks.results import Series
from benchmarks.tables import Table, times

_HEADER = ("Call", "Compared with", "Native", "JSON")


def write(series: Mapping[Row, Series], page: Path) -> None:
    """Replace the text between the markers of each section with the table of a complete run."""
    text = page.read_text(encoding="utf-8")
    for section in (Section.FEATURES, Section.TOGETHER):
        text = with_section(text, f"everyday: {section}", _table(series, section))
    text = with_section(text, f"everyday: {Section.SHAPES}", _shapes_table(series))
    page.write_text(text, encoding="utf-8")


def _table(series: Mapping[Row, Series], section: Section) -> Table:
    """Return a table with both protocols side by side."""
    rows = [row for row in series if row.section is section]
    over_json = {row.case: series[row] for row in rows if row.pairing.protocol == "json"}
    cells = [
        [row.title, row.pairing.peer, _ratio(series[row]), _ratio(over_json[row.case])]
        for row in rows
        if row.pairing.protocol == "native"
    ]
    return Table(section, _HEADER, cells, f"Measured on {report.hardware()}.")


def _shapes_table(series: Mapping[Row, Series]) -> Table:
    rows = [row for row in series if row.section is Section.SHAPES]
    cells = [[row.title, row.pairing.peer, _ratio(series[row])] for row in rows]
    return Table(
        Section.SHAPES, ("Call", "Compared with", "JSON"), cells, f"Measured on {report.hardware()}."
    )


def _ratio(series: Series) -> str:
    return times(median(series.ratios))
