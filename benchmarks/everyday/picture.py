"""Draws the chart for the manual: a panel of ratios for each protocol, on a transparent background."""

from collections.abc import Mapping
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING

from benchmarks.everyday.cases import CALLS, PROTOCOLS, STARTUP, Case, Pairing, Row, Section, Work
from benchmarks.figures import GREY, OURS, PEERS, STYLE
from benchmarks.results import Series
from benchmarks.tables import ratio_range, ratio_with_range, times

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_TITLE = "Server CPU time of rpcfw, relative to FastAPI and grpcio (shorter is better)"
_SIZE_INCHES = (9.0, 6.8)
_GROUP_GAP = 0.5
"""The space between two kinds of rows, in rows."""
_LABEL_ROOM = 1.75
"""The length of the axis relative to the longest bar."""


def draw(series: Mapping[Row, Series], path: Path) -> None:
    """Write the chart of a complete run to an SVG file. It omits the rows with features."""
    # Only --publish requires matplotlib.
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    ratios = {row: each.ratios for row, each in series.items() if row.section is Section.PLAIN}
    startup = ratios.pop(Row(STARTUP, Case(Work.STARTUP)))
    longest = max(1.0, *map(median, ratios.values()))
    caption = (
        "The number in a label is the number of rows in the result.\n"
        f"Starting {Case(Work.STARTUP).title} with gRPC takes {ratio_with_range(startup)} FastAPI's CPU time."
    )
    with rc_context(STYLE):
        figure = Figure(figsize=_SIZE_INCHES, layout="constrained")
        figure.suptitle(_TITLE, fontweight="bold")
        figure.supxlabel(caption, fontsize="small")
        panels = figure.subplots(1, len(PROTOCOLS), sharey=True)
        for panel, pairing in zip(panels, PROTOCOLS, strict=True):
            _draw_panel(panel, pairing, [ratios[Row(pairing, case)] for case in CALLS])
            panel.set_xlim(0, longest * _LABEL_ROOM)
        panels[0].set_yticks(_positions(), [case.title for case in CALLS])
        panels[0].invert_yaxis()
        figure.savefig(path, transparent=True, metadata={"Date": None, "Title": _TITLE})


def _draw_panel(panel: Axes, pairing: Pairing, rows: list[list[float]]) -> None:
    """Draw a bar for the ratios of each row, labelled with their median and range."""
    positions = _positions()
    panel.barh(positions, [median(ratios) for ratios in rows], height=0.7, color=OURS)
    panel.axvline(1, color=PEERS, linewidth=1.5)
    for position, ratios in zip(positions, rows, strict=True):
        ratio = median(ratios)
        anchor = (max(ratio, 1.0), position)  # never on the peer's line
        panel.annotate(times(ratio), anchor, xytext=(5, 0), textcoords="offset points")
        panel.annotate(ratio_range(ratios), anchor, xytext=(5, -9), textcoords="offset points", fontsize=8)
    panel.set_title(f"{pairing.title} vs. {pairing.peer}", loc="left", fontsize="medium", color=GREY)
    panel.set_xticks([1], [f"{pairing.peer} = 1"], color=PEERS)
    panel.tick_params(length=0)
    panel.spines[["top", "right", "bottom"]].set_visible(False)


def _positions() -> list[float]:
    kinds = list(Work)
    return [index + kinds.index(case.work) * _GROUP_GAP for index, case in enumerate(CALLS)]
