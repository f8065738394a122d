"""Draw the SVG charts of benchmarks/README.md and docs/internals/benchmarks.md from a results file.

The background is transparent, and all colors are readable on white and on black.

    python -m benchmarks.figures FILE.json FOLDER
"""

import argparse
import dataclasses
import importlib
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.catalog import Kind
from benchmarks.cpu_time import COMPARISONS
from benchmarks.plan import LOADS
from benchmarks.results import AWAITED, RPCFW, Cell, Results, Round, load, median_of, metric
from benchmarks.subject import Workload
from benchmarks.tables import number, times

OURS, PEERS, GREY = "#3f7fd0", "#d9730d", "#768390"
_COLORS = {Kind.OURS: OURS, Kind.PEER: PEERS, Kind.LIMIT: GREY}
STYLE = {
    "font.family": "sans-serif",
    "font.size": 10.5,
    "text.color": GREY,
    "axes.labelcolor": GREY,
    "axes.edgecolor": GREY,
    "axes.titlesize": 12,
    "axes.titleweight": "bold",
    "xtick.color": GREY,
    "ytick.color": GREY,
    "grid.color": GREY,
    "grid.alpha": 0.3,
    "svg.fonttype": "none",  # text stays text
    "svg.hashsalt": "rpcfw",  # so that the same results give the same file
}
_VARIANT = 0.55
"""Opacity of rpcfw in other configurations than the default."""
_WIDTH, _ROW, _EDGE = 8.0, 0.27, 0.95
"""In inches: the width of a figure, the height of a bar, and the space above and below the bars."""
_BEYOND = 2.0
"""A limit that is higher than all other values by this factor is left out, since it would make their bars too short."""


@dataclasses.dataclass(frozen=True, slots=True)
class Panel:
    """One set of bars: every subject at one workload."""

    workload: Workload
    depth: int
    title: str
    axis: str


THROUGHPUT = [
    Panel(Workload.GET_ORDER, 64, "Calls per second, 64 in flight", "Relative to raw uvloop, awaited")
]
LATENCY = [
    Panel(
        Workload.GET_ORDER,
        1,
        "Median latency of a single call (shorter is better)",
        "Relative to raw uvloop, awaited",
    )
]
STREAMS = [
    Panel(
        Workload.SERVER_STREAM,
        1,
        "Small items per second, from the server",
        "Relative to raw uvloop, batched",
    ),
    Panel(
        Workload.CLIENT_STREAM,
        1,
        "Small items per second, from the client",
        "Relative to raw uvloop, batched",
    ),
    Panel(Workload.ORDER_STREAM, 1, "Orders per second, from the server", "Relative to raw uvloop, batched"),
]
PAYLOADS = [
    Panel(Workload.DOWNLOAD, 1, "1 MiB downloads, one at a time", "Relative to blocking sockets"),
    Panel(Workload.UPLOAD, 1, "1 MiB uploads, one at a time", "Relative to blocking sockets"),
]


def draw(results: Results, folder: Path) -> list[Path]:
    """Draw all plots for which there are results. Returns the files."""
    pyplot = importlib.import_module("matplotlib.pyplot")
    pyplot.switch_backend("agg")
    written: list[Path] = []
    folder.mkdir(parents=True, exist_ok=True)
    with pyplot.rc_context(STYLE):
        drawings: dict[str, Callable[[], Any]] = {
            "protocols": lambda: _protocols(pyplot, results),
            "throughput": lambda: _bars(pyplot, results, THROUGHPUT),
            "latency": lambda: _bars(pyplot, results, LATENCY),
            "streams": lambda: _bars(pyplot, results, STREAMS),
            "payloads": lambda: _bars(pyplot, results, PAYLOADS),
            "offered-load": lambda: _curve(pyplot, results),
        }
        for name, drawing in drawings.items():
            figure = drawing()
            if figure is None:
                continue
            path = folder / f"benchmark-{name}.svg"
            title = f"rpcfw benchmark of {results.date}: {name.replace('-', ' ')}"
            figure.savefig(path, transparent=True, metadata={"Date": None, "Title": title})
            written.append(path)
            pyplot.close(figure)
    return written


def shown(results: Results, panel: Panel) -> tuple[list[Cell], list[Cell]]:
    """The results in a panel, the best first, and the limits that are left out."""
    judge = metric(panel.workload, panel.depth)
    cells = sorted(
        results.cells_of(panel.workload, panel.depth), key=judge.median, reverse=judge.higher_is_better
    )
    others = [judge.median(cell) for cell in cells if results.subjects[cell.subject].kind is not Kind.LIMIT]
    reference = next((found for cell in cells if (found := results.reference(cell)) is not None), None)
    if not judge.higher_is_better or not others:
        return cells, []
    beyond = [
        cell
        for cell in cells
        if results.subjects[cell.subject].kind is Kind.LIMIT
        and cell is not reference
        and judge.median(cell) > _BEYOND * max(others)
    ]
    return [cell for cell in cells if cell not in beyond], beyond


def protocols(results: Results) -> dict[str, dict[str, float]]:
    """Return the server's CPU time per call for each protocol: rpcfw's, and then that of the fastest peer."""
    names = ("rpcfw, dataclasses", "rpcfw, pydantic")
    native = {
        cell.subject: cpu_us
        for cell in results.cells_of(Workload.GET_ORDER, 64)
        if (cpu_us := median_of(cell, lambda found: found.server_cpu_us))
    }
    peers = [cell.subject for cell in results.peers(Workload.GET_ORDER, 64) if cell.subject in native]
    found = {}
    if peers and {RPCFW, names[1]} <= native.keys():
        peer = min(peers, key=native.__getitem__)
        found["Native protocol"] = {names[0]: native[RPCFW], names[1]: native[names[1]], peer: native[peer]}
    series = {(each.table, each.title): each for each in results.series}
    for title, key in (("HTTP and JSON", "json-get"), ("gRPC", "grpc-bursts")):
        plain, models = (
            series.get((row.table, row.title)) for row in (COMPARISONS[key], COMPARISONS[f"{key}-pydantic"])
        )
        if plain and models and plain.fastest:
            found[title] = {
                names[0]: median(plain.cpu_us(RPCFW)),
                names[1]: median(models.cpu_us(RPCFW)),
                plain.fastest: median(plain.cpu_us(plain.fastest)),
            }
    return found


def _protocols(pyplot: Any, results: Results) -> Any:
    if not (found := protocols(results)):
        return None
    size = (_WIDTH, 1.25 * len(found) + 0.5)
    figure, grid = pyplot.subplots(len(found), figsize=size, sharex=True, squeeze=False, layout="constrained")
    figure.suptitle(
        "Server CPU per call: rpcfw and the fastest other library (less is better)", weight="bold"
    )
    for axes, (title, cpu_us) in zip(grid[:, 0], found.items(), strict=True):
        bars = axes.barh(list(cpu_us), list(cpu_us.values()), height=0.7, color=[OURS, OURS, PEERS])
        axes.bar_label(bars, [f"{number(value)} µs" for value in cpu_us.values()], padding=5, color=GREY)
        axes.invert_yaxis()
        axes.margins(x=0.12)
        axes.set_title(title, loc="left", fontsize=11)
        axes.tick_params(length=0, labelbottom=False)
        axes.spines[["top", "right", "bottom"]].set_visible(False)
    return figure


def _bars(pyplot: Any, results: Results, panels: Sequence[Panel]) -> Any:
    panels = [panel for panel in panels if results.cells_of(panel.workload, panel.depth)]
    if not panels:
        return None
    counts = [len(shown(results, panel)[0]) for panel in panels]
    heights = [_ROW * count + _EDGE for count in counts]
    figure, grid = pyplot.subplots(
        len(panels),
        1,
        figsize=(_WIDTH, sum(heights)),
        height_ratios=heights,
        squeeze=False,
        layout="constrained",
    )
    for axes, panel in zip(grid[:, 0], panels, strict=True):
        _panel(axes, results, panel)
    kinds = {"rpcfw": OURS, "other libraries": PEERS, "no framework": GREY}
    handles = [pyplot.Rectangle((0, 0), 1, 1, color=color) for color in kinds.values()]
    figure.legend(handles, list(kinds), loc="outside upper left", ncols=3, frameon=False, fontsize=9)
    return figure


def _panel(axes: Any, results: Results, panel: Panel) -> None:
    judge = metric(panel.workload, panel.depth)
    cells, beyond = shown(results, panel)
    ratios = [results.ratio(cell, results.reference(cell)) or 0.0 for cell in cells]
    colors = [_COLORS[results.subjects[cell.subject].kind] for cell in cells]
    bars = axes.barh([cell.subject for cell in cells], ratios, height=0.62, color=colors)
    for bar, cell in zip(bars, cells, strict=True):
        if results.subjects[cell.subject].kind is Kind.OURS and cell.subject != RPCFW:
            bar.set_alpha(_VARIANT)
    labels = [
        f"{times(ratio)} · {judge.text(cell)} {judge.unit}" for cell, ratio in zip(cells, ratios, strict=True)
    ]
    axes.bar_label(bars, labels, padding=5, fontsize=9, color=GREY)
    axes.axvline(1.0, color=GREY, linewidth=1, linestyle="--")
    axes.invert_yaxis()
    axes.set_xlim(0, max([*ratios, 1.0]) * 1.28)
    axes.set_title(panel.title, loc="left")
    further = ", ".join(
        f"{cell.subject} {times(results.ratio(cell, results.reference(cell)))}" for cell in beyond
    )
    axes.set_xlabel(panel.axis + (f" (not shown: {further})" if further else ""))
    axes.xaxis.set_major_formatter("{x:g}x")
    axes.grid(axis="x")
    axes.set_axisbelow(True)
    axes.tick_params(axis="y", length=0)
    for side in ("top", "right", "left"):
        axes.spines[side].set_visible(False)


def _curve(pyplot: Any, results: Results) -> Any:
    figure, axes = pyplot.subplots(figsize=(_WIDTH, 4.2), layout="constrained")
    lines: list[tuple[str, str, Callable[[Round], float | None], str, str]] = [
        (RPCFW, "p99.9", lambda found: found.p999, OURS, ":"),
        (RPCFW, "p99", lambda found: found.p99, OURS, "--"),
        (RPCFW, "p50", lambda found: found.p50, OURS, "-"),
        (AWAITED, "p99", lambda found: found.p99, PEERS, "--"),
        (AWAITED, "p50", lambda found: found.p50, PEERS, "-"),
    ]
    drawn = False
    for subject, name, pick, color, style in lines:
        points = []
        for percent in LOADS:
            cell = results.cell(Workload.OFFERED_LOAD, percent, subject)
            value = None if cell is None else median_of(cell, pick)
            if value is not None:
                points.append((percent, value))
        if points:
            drawn = True
            percents, values = zip(*points, strict=True)
            axes.plot(
                percents, values, style, color=color, marker="o", markersize=4, label=f"{subject}, {name}"
            )
    if not drawn:
        pyplot.close(figure)
        return None
    axes.set_yscale("log")
    axes.yaxis.set_major_formatter("{x:,g}")
    axes.set_title("Latency by offered load, from each call's scheduled start", loc="left")
    axes.set_xlabel("Offered load, in % of the rate with 64 calls in flight")
    axes.set_ylabel("microseconds")
    axes.grid(which="both")
    for side in ("top", "right"):
        axes.spines[side].set_visible(False)
    axes.legend(frameon=False)
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.figures", description="The plots of a results file."
    )
    parser.add_argument("file", type=Path, help="what `python -m benchmarks --json` wrote")
    parser.add_argument("folder", type=Path, help="where the plots go")
    arguments = parser.parse_args()
    for path in draw(load(arguments.file), arguments.folder):
        print(f"wrote {path}")


if __name__ == "__main__":
    main()
