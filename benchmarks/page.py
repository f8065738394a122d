"""Write the figures of a results file into the manual, the project's README and the README file beside the results.

python -m benchmarks.page benchmarks/results/latest.json docs/internals/benchmarks.md
"""

import argparse
import dataclasses
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from statistics import median

from benchmarks.distance import results as distance
from benchmarks.plan import PUBLISHED_ROUNDS
from benchmarks.processes import ROOT
from benchmarks.report import comparison, heading, series_tables, whole
from benchmarks.results import (
    PRODUCTION,
    RPCFW,
    SHORT_SCRIPTS,
    Cell,
    Results,
    Round,
    Series,
    load,
    median_of,
    metric,
)
from benchmarks.subject import Workload
from benchmarks.tables import Table, measured_on, number, rate, times

README = ROOT / "README.md"
MANUAL = ROOT / "docs/internals/benchmarks.md"
RESULTS = ROOT / "benchmarks/results/latest.json"
DISTANCE = ROOT / "benchmarks/results/distance.json"
_MARKED = re.compile(r"<!-- ([\w -]+) -->\n.*?<!-- end of \1 -->", re.DOTALL)
_WELL_KNOWN = ("grpc.aio", "FastAPI", "Pyro5")
_MANUAL_LINK = "docs/internals/benchmarks.md"
_MANUAL_SERIES = (PRODUCTION, SHORT_SCRIPTS)
_DISTANT_RTT_MS = 100
_PROTOCOLS = "![Each protocol beside the fastest other library](../images/benchmark-protocols.svg)"
HANDLERS = {
    "rpcfw, built": "the handler builds its result",
    "rpcfw, handlers that wait": "the handler suspends",
}
"""The subjects whose handler does more than return a stored object, and the summary's words for each."""
_TRACED = {"rpcfw, tracing 1% of calls": "1% of the calls are traced"}
BLOCKING_CLIENTS = ("rpcfw, blocking stub", "rpcfw, blocking stub on uvloop", "Pyro5", "thriftpy2")
STARTED_SERVERS = (
    "rpcfw, rpcfw.serve",
    "rpcfw, rpcfw run",
    "grpcio, minimal server",
    "Pyro5, minimal server",
)


def headline(results: Results, distant: distance.Run) -> Table:
    """Return the README's table. Its rows link to the tables that name the machine and the method."""

    def row(call: str, peer: str, ours: list[float], theirs: list[float]) -> list[str]:
        return [call, f"{rate(median(ours))} calls/s", peer, *comparison(ours, theirs)]

    production_call = f"[Production call]({_MANUAL_LINK}#the-production-call)"
    rows = [
        row(production_call, peer, series.rates(RPCFW), series.rates(peer))
        for series in _production_series(results)
        for peer in ("grpc.aio", "FastAPI")
    ]
    ours = results.cell(Workload.GET_ORDER, 64, RPCFW)
    grpc = results.cell(Workload.GET_ORDER, 64, "grpc.aio")
    small_call = f"[Small call]({_MANUAL_LINK}#the-small-call) (best case)"
    rows.append(row(small_call, "grpc.aio", _rates(ours), _rates(grpc)))

    distant_call = f"[Distant call]({_MANUAL_LINK}#distance) ({_DISTANT_RTT_MS} ms round trip)"
    measured = distant.small_call(_DISTANT_RTT_MS)
    native_ms = median(measured.rounds["native"])
    rows.append([distant_call, f"{number(native_ms)} ms", "grpc.aio", times(measured.ratio("native")), ""])

    return Table("headline", ["Call", "rpcfw", "Compared with", "rpcfw is faster by", "Range"], rows)


def production(results: Results, series: Series) -> Table:
    """Return the manual's table of the production call, which has ratios in place of the other libraries' rates."""
    complete = series_tables([series])[PRODUCTION]
    rates = complete.header.index("Calls per second")
    libraries = [row for row in complete.rows if row[0] not in _TRACED]
    header, *rows = ([*row[:rates], *row[rates + 1 :]] for row in (complete.header, *libraries))
    ours = series.rates(RPCFW)
    variants = {condition: series.rates(subject) for subject, condition in _TRACED.items()}
    return Table(PRODUCTION, header, rows, _rate_caption(results, ours, variants, len(ours)))


def summary(results: Results) -> str:
    """Return the manual's paragraph on the small call. The full report has its table."""
    ours = results.cell(Workload.GET_ORDER, 64, RPCFW)
    variants = {
        condition: _rates(results.cell(Workload.GET_ORDER, 64, subject))
        for subject, condition in HANDLERS.items()
    }
    return _rate_caption(results, _rates(ours), variants, _rounds(_summary_cells(results)))


def _rate_caption(
    results: Results, rates: list[float], variants: Mapping[str, list[float]], rounds: int
) -> str:
    """Return a caption with rpcfw's rate, and its rates under other conditions."""
    caption = _measured_on(results, rounds)
    if not rates:
        return caption
    text = f"rpcfw makes **{rate(median(rates))} calls per second**."
    others = [f"{rate(median(found))} if {condition}" for condition, found in variants.items() if found]
    if others:
        text += f" It makes {', and '.join(others)}."
    return f"{text}\n\n{caption}"


def _summary_cells(results: Results) -> list[Cell]:
    """Return the small calls of rpcfw, the best-known libraries and the fastest other one, by descending rate."""
    fastest = max(results.peers(Workload.GET_ORDER, 64), key=_figure, default=None)
    cells = results.cells_of(Workload.GET_ORDER, 64)
    shown = [cell for cell in cells if cell is fastest or cell.subject in (RPCFW, *_WELL_KNOWN)]
    return sorted(shown, key=_figure, reverse=True)


def blocking_calls(results: Results) -> Table:
    """Return a table that compares the blocking stub with other blocking clients."""
    pyro = results.cell(Workload.GET_ORDER, 1, "Pyro5")
    cells = [cell for cell in results.cells_of(Workload.GET_ORDER, 1) if cell.subject in BLOCKING_CLIENTS]
    rows = []
    for cell in cells:
        baseline = None if cell is pyro else pyro
        rows.append(
            [
                cell.subject,
                f"{number(_figure(cell))} µs",
                *_compared(cell, baseline, lambda found: found.p50),
                f"{number(median_of(cell, lambda found: found.client_cpu_us))} µs",
                *_compared(cell, baseline, lambda found: found.client_cpu_us),
            ]
        )
    relative = ("Relative to Pyro5", "Range")
    columns = ["Client", "Median latency", *relative, "Client CPU per call", *relative]
    return Table("blocking calls", columns, rows, _measured_on(results, _rounds(cells)))


def startup(results: Results) -> Table:
    """Return a table of the time from the start of a server's process to its first reply."""
    cells = [cell for cell in results.cells_of(Workload.COLD_START, 1) if cell.subject in STARTED_SERVERS]
    rows = [[cell.subject, f"{number(_figure(cell))} ms"] for cell in cells]
    note = _measured_on(results, _rounds(cells))
    return Table("startup", ["Server", "Process start to first reply"], rows, note)


def short_scripts(results: Results) -> Table:
    """Return a table of the CPU time of whole processes that make one call."""
    measured = [series for series in results.series if series.table == SHORT_SCRIPTS]
    rows = []
    for series in measured:
        ours, theirs = series.cpu_us(RPCFW), series.cpu_us("grpcio")
        rows.append([series.title, f"{number(median(ours) / 1e3)} ms", *comparison(ours, theirs)])
    rounds = min((len(series.rounds[RPCFW]) for series in measured), default=0)
    columns = ["Script", "CPU time", "Relative to grpcio", "Range"]
    return Table("short scripts", columns, rows, _measured_on(results, rounds))


def with_too_few_rounds(results: Results) -> list[str]:
    """Return the subjects that the manual compares, but that have too few successful rounds to be published."""
    required = [(Workload.GET_ORDER, 1, name) for name in BLOCKING_CLIENTS]
    required += [(Workload.COLD_START, 1, name) for name in STARTED_SERVERS]
    shown = [cell.subject for cell in _summary_cells(results)]
    required += [(Workload.GET_ORDER, 64, name) for name in (RPCFW, *HANDLERS, *_WELL_KNOWN, *shown)]
    names = [
        name
        for workload, depth, name in required
        if len(_rates(results.cell(workload, depth, name))) < PUBLISHED_ROUNDS
    ]
    if not _production_series(results):
        names.append("the production call")
    return list(dict.fromkeys(names))


def _production_series(results: Results) -> list[Series]:
    return [series for series in results.series if series.table == PRODUCTION]


def _rates(cell: Cell | None) -> list[float]:
    """Return the calls per second of a cell's successful rounds."""
    return [found.per_s for found in cell.rounds if found] if cell else []


def _rounds(cells: Iterable[Cell]) -> int:
    """Return the number of successful rounds that all of the cells have."""
    return min((len(_rates(cell)) for cell in cells), default=0)


def _compared(cell: Cell | None, other: Cell | None, figure: Callable[[Round], float | None]) -> list[str]:
    """Return the ratio of a figure and its range, which are empty if either cell is missing."""

    def figures(of: Cell | None) -> list[float | None]:
        return [figure(found) if found else None for found in of.rounds] if of else []

    return comparison(figures(cell), figures(other))


def _protocols(results: Results) -> str:
    """Return the chart of protocols with its numbers of rounds."""
    native = _rounds(_summary_cells(results))
    charted = [series for series in results.series if series.table not in _MANUAL_SERIES]
    others = min((len(series.rounds[RPCFW]) for series in charted), default=0)
    caption = _measured_on(results, native)
    if others != native:
        caption += f" HTTP and gRPC had {others} rounds."
    return f"{_PROTOCOLS}\n\n{caption}"


def _measured_on(results: Results, rounds: int) -> str:
    hardware = "{cpu}, {cores} cores, {python}".format_map(results.machine)
    return measured_on(rounds, hardware, results.versions["rpcfw"])


def _figure(cell: Cell) -> float:
    return metric(cell.workload, cell.depth).median(cell)


def filled(page: str, results: Results) -> str:
    """Return a page with each table between its markers, ``<!-- NAME -->`` and ``<!-- end of NAME -->``.

    Raises ValueError if the page lacks the summary's markers.
    """
    if "summary" not in _MARKED.findall(page):
        raise ValueError("the page needs '<!-- summary -->' and '<!-- end of summary -->'")
    bodies = {"summary": summary(results), "protocols": _protocols(results)}
    if (scripts := short_scripts(results)).rows:
        bodies[scripts.title] = body(scripts)
    for series in _production_series(results):
        bodies[PRODUCTION] = body(production(results, series))

    def replacement(marked: re.Match[str]) -> str:
        name = marked[1]
        text = bodies.get(name, "Not measured in this run.")
        return f"<!-- {name} -->\n\n{text}\n\n<!-- end of {name} -->"

    return _MARKED.sub(replacement, page)


def with_headline(readme: str, results: Results, distant: distance.Run) -> str:
    """Return the project's README with the headline figures between its markers."""
    return with_section(readme, "headline", body(headline(results, distant)))


def body(table: Table) -> str:
    """Return a table as Markdown, without its heading."""
    return table.markdown().partition("\n\n")[2]


def with_section(page: str, name: str, text: str) -> str:
    """Return a page with a separate benchmark's text between its markers.

    On the manual's page, the name must contain a colon, which hides the markers from `filled`.
    """
    start = f"<!-- {name} -->"
    end = f"<!-- end of {name} -->"
    before, rest = page.split(start)
    _, after = rest.split(end)
    return f"{before}{start}\n\n{text}\n\n{end}{after}"


def all_figures(results: Results, distant: distance.Run) -> str:
    """Return a Markdown page with the tables of a run and of distance, except those that the manual has."""
    other_series = [series for series in results.series if series.table not in _MANUAL_SERIES]
    shown = dataclasses.replace(results, series=other_series)
    tables = whole(shown, markdown=True, judged=False).partition("\n\n")[2].strip()
    return (
        "# Benchmark results\n\n"
        "This file is generated from `latest.json` and `distance.json`. The\n"
        "[manual](../../docs/internals/benchmarks.md) has the method, the production call and short scripts, and\n"
        "[benchmarks/README.md](../README.md) has the details of each comparison.\n\n"
        f"{heading(results)}\n\n{tables}\n\n{distant.table().markdown()}\n"
    )


def write(file: Path, page: Path) -> None:
    """Write the tables of a results file and of distance into a page, the project's README and the full report."""
    results = load(file)
    distant = distance.load(DISTANCE)
    page.write_text(filled(page.read_text(encoding="utf-8"), results), encoding="utf-8")
    README.write_text(with_headline(README.read_text(encoding="utf-8"), results, distant), encoding="utf-8")
    file.with_name("README.md").write_text(all_figures(results, distant), encoding="utf-8")


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("file", type=Path, help="the output of `python -m benchmarks --json`")
    parser.add_argument("page", type=Path, help="the page whose tables are replaced")
    arguments = parser.parse_args()
    write(arguments.file, arguments.page)


if __name__ == "__main__":
    main()
