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
BLOCKING_CLIENTS = ("rpcfw, blocking stub", "Pyro5", "thriftpy2")
STARTED_SERVERS = (
    "rpcfw, rpcfw.serve",
    "rpcfw, rpcfw run",
    "grpcio, minimal server",
    "Pyro5, minimal server",
)


def summary(results: Results) -> Table:
    """Return a table that compares rpcfw with the other libraries."""
    ours = results.cell(Workload.GET_ORDER, 64, RPCFW)
    rows = []
    cells = filter(None, [ours, *results.peers(Workload.GET_ORDER, 64)])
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


def workers(results: Results) -> Table:
    """Return a table that compares two workers with one, and shows how many cores each side used."""
    rows = [
        [
            cell.subject,
            number(_figure(cell)),
            times(results.ratio(cell, results.reference(cell))),
            number(median_of(cell, lambda found: found.server_cpu_us * found.per_s / 1e6)),
            number(median_of(cell, lambda found: found.client_cpu_us * found.per_s / 1e6)),
            f"{number(median_of(cell, lambda found: found.server_cpu_us))} µs",
        ]
        for cell in results.cells_of(Workload.WORKERS, 1)
    ]
    columns = ["Server", "Calls per second", "Relative to one worker", "Cores used by the server"]
    return Table("workers", [*columns, "Cores used by the client", "Server CPU per call"], rows)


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
            text = with_section(text, f"scripts: {table.title}", table)
    page.write_text(text, encoding="utf-8")


def _client_cpu_ratio(cell: Cell, other: Cell | None) -> float | None:
    if other is None:
        return None
    pairs = zip(cell.rounds, other.rounds, strict=True)
    ratios = [ours.client_cpu_us / theirs.client_cpu_us for ours, theirs in pairs if ours and theirs]
    return statistics.median(ratios) if ratios else None


def _measured_on(results: Results) -> str:
    hardware = "{cpu}, {cores} cores, {python}".format_map(results.machine)
    return f"Medians of {results.settings['rounds']} rounds on {hardware}."


def _figure(cell: Cell) -> float:
    return metric(cell.workload, cell.depth).median(cell)


def filled(page: str, results: Results) -> str:
    """Return a page with each table between its markers, ``<!-- NAME -->`` and ``<!-- end of NAME -->``.

    Raises ValueError if the page lacks the summary's markers.
    """
    if "summary" not in _MARKED.findall(page):
        raise ValueError("the page needs '<!-- summary -->' and '<!-- end of summary -->'")
    tables = {
        "summary": summary(results),
        "workers": workers(results),
        **series_tables(results.series, judged=False),
    }

    def replacement(marked: re.Match[str]) -> str:
        name = marked[1]
        text = tables[name].markdown().partition("\n\n")[2] if name in tables else "Not measured in this run."
        return f"<!-- {name} -->\n\n{text}\n\n<!-- end of {name} -->"

    return _MARKED.sub(replacement, page)


def with_section(page: str, name: str, table: Table) -> str:
    """Return a page with a separate benchmark's table between its markers.

    The name must contain a colon, which hides the markers from `filled`.
    """
    start = f"<!-- {name} -->"
    end = f"<!-- end of {name} -->"
    before, rest = page.split(start)
    _, after = rest.split(end)
    _, _, text = table.markdown().partition("\n\n")  # without the heading
    return f"{before}{start}\n\n{text}\n\n{end}{after}"


def all_figures(results: Results) -> str:
    """Return a Markdown page with every table of a run."""
    tables = whole(results, markdown=True, judged=False).partition("\n\n")[2].strip()
    return (
        "# Benchmark results\n\n"
        "This file is generated from `latest.json`. The [manual](../../docs/internals/benchmarks.md) describes the\n"
        f"method.\n\n{heading(results)}\n\n{tables}\n"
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
