"""Write the figures of a results file into the manual and into the README file beside the results.

python -m benchmarks.page benchmarks/results/latest.json docs/internals/benchmarks.md
"""

from __future__ import annotations

import argparse
import re
import statistics
from pathlib import Path

from benchmarks.report import heading, series_tables, whole
from benchmarks.results import RPCFW, Cell, Results, load, median_of, metric
from benchmarks.subject import Workload
from benchmarks.tables import Table, number, times

_MARKED = re.compile(r"<!-- ([\w -]+) -->\n.*?<!-- end of \1 -->", re.DOTALL)
_WELL_KNOWN = ("grpc.aio", "FastAPI", "Pyro5")
_PROTOCOLS = "![Each protocol beside the fastest other library](../images/benchmark-protocols.svg)"
BLOCKING_CLIENTS = ("rpcfw, blocking stub", "rpcfw, blocking stub on uvloop", "Pyro5", "thriftpy2")
STARTED_SERVERS = (
    "rpcfw, rpcfw.serve",
    "rpcfw, rpcfw run",
    "grpcio, minimal server",
    "Pyro5, minimal server",
)


def summary(results: Results) -> Table:
    """Return a table that compares rpcfw with the best-known libraries and with the fastest other one."""
    ours = results.cell(Workload.GET_ORDER, 64, RPCFW)
    rows = []
    peers = results.peers(Workload.GET_ORDER, 64)
    fastest = max(peers, key=_figure, default=None)
    shown = [cell for cell in peers if cell is fastest or cell.subject in _WELL_KNOWN]
    cells = filter(None, [ours, *shown])
    for cell in sorted(cells, key=_figure, reverse=True):
        alone = results.cell(Workload.GET_ORDER, 1, cell.subject)
        ratio = None if cell is ours else results.ratio(ours, cell)
        rows.append(
            [
                cell.subject,
                f"{_figure(cell):,.0f}",
                "" if ratio is None else f"{ratio:.0f}x",
                "" if alone is None else f"{_figure(alone):,.0f} µs",
            ]
        )
    columns = ["Library", "Calls per second", "rpcfw's rate in comparison", "Median latency of a single call"]
    return Table("summary", columns, rows)


def blocking_calls(results: Results) -> Table:
    """Return a table that compares the blocking stub with other blocking clients."""
    pyro = results.cell(Workload.GET_ORDER, 1, "Pyro5")
    rows = [
        [
            cell.subject,
            f"{number(_figure(cell))} µs",
            times(results.ratio(cell, pyro)),
            f"{number(median_of(cell, lambda found: found.client_cpu_us))} µs",
            times(_client_cpu_ratio(cell, pyro)),
        ]
        for cell in results.cells_of(Workload.GET_ORDER, 1)
        if cell.subject in BLOCKING_CLIENTS
    ]
    columns = ["Client", "Median latency", "Relative to Pyro5", "Client CPU per call", "Relative to Pyro5"]
    return Table("blocking calls", columns, rows, _measured_on(results))


def startup(results: Results) -> Table:
    """Return a table of the time from the start of a server's process to its first reply."""
    rows = [
        [cell.subject, f"{number(_figure(cell))} ms"]
        for cell in results.cells_of(Workload.COLD_START, 1)
        if cell.subject in STARTED_SERVERS
    ]
    return Table("startup", ["Server", "Process start to first reply"], rows, _measured_on(results))


def write_script_tables(results: Results, page: Path) -> None:
    """Write the tables of blocking calls and startup into a page, each only if all of its subjects were measured."""
    text = page.read_text(encoding="utf-8")
    for table, subjects in ((blocking_calls(results), BLOCKING_CLIENTS), (startup(results), STARTED_SERVERS)):
        if len(table.rows) == len(subjects):
            text = with_section(text, f"scripts: {table.title}", body(table))
    page.write_text(text, encoding="utf-8")


def _client_cpu_ratio(cell: Cell, other: Cell | None) -> float | None:
    if other is None:
        return None
    pairs = zip(cell.rounds, other.rounds, strict=True)
    ratios = [ours.client_cpu_us / theirs.client_cpu_us for ours, theirs in pairs if ours and theirs]
    return statistics.median(ratios) if ratios else None


def _measured_on(results: Results) -> str:
    hardware = "{cpu}, {cores} cores, {python}".format_map(results.machine)
    return f"Measured on {hardware}, rpcfw {results.versions['rpcfw']}."


def _figure(cell: Cell) -> float:
    return metric(cell.workload, cell.depth).median(cell)


def filled(page: str, results: Results) -> str:
    """Return a page with each table between its markers, ``<!-- NAME -->`` and ``<!-- end of NAME -->``.

    Raises ValueError if the page lacks the summary's markers.
    """
    if "summary" not in _MARKED.findall(page):
        raise ValueError("the page needs '<!-- summary -->' and '<!-- end of summary -->'")
    tables = {"summary": summary(results), **series_tables(results.series, judged=False)}
    bodies = {name: body(table) for name, table in tables.items()}
    bodies["protocols"] = _PROTOCOLS

    def replacement(marked: re.Match[str]) -> str:
        name = marked[1]
        text = f"{bodies[name]}\n\n{_measured_on(results)}" if name in bodies else "Not measured in this run."
        return f"<!-- {name} -->\n\n{text}\n\n<!-- end of {name} -->"

    return _MARKED.sub(replacement, page)


def body(table: Table) -> str:
    """Return a table as Markdown, without its heading."""
    return table.markdown().partition("\n\n")[2]


def with_section(page: str, name: str, text: str) -> str:
    """Return a page with a separate benchmark's text between its markers.

    The name must contain a colon, which hides the markers from `filled`.
    """
    start = f"<!-- {name} -->"
    end = f"<!-- end of {name} -->"
    before, rest = page.split(start)
    _, after = rest.split(end)
    return f"{before}{start}\n\n{text}\n\n{end}{after}"


def all_figures(results: Results) -> str:
    """Return a Markdown page with every table of a run."""
    tables = whole(results, markdown=True, judged=False).partition("\n\n")[2].strip()
    return (
        "# Benchmark results\n\n"
        "This file is generated from `latest.json`. The [manual](../../docs/internals/benchmarks.md) describes the\n"
        "method, and [benchmarks/README.md](../README.md) has the details of each comparison.\n\n"
        f"{heading(results)}\n\n{tables}\n"
    )


def write(file: Path, page: Path) -> None:
    """Write the tables of a results file into a page, and into the README file beside the results."""
    results = load(file)
    page.write_text(filled(page.read_text(encoding="utf-8"), results), encoding="utf-8")
    write_script_tables(results, page)
    file.with_name("README.md").write_text(all_figures(results), encoding="utf-8")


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
