"""Write the figures of a results file into the manual and into the README file beside the results.

python -m benchmarks.page benchmarks/results/latest.json docs/internals/benchmarks.md
"""

from __future__ import annotations

import argparse
import re
from pathlib import Path

from benchmarks.report import heading, series_tables, whole
from benchmarks.results import RPCFW, Cell, Results, load, median_of, metric
from benchmarks.subject import Workload
from benchmarks.tables import Table, number, times

_MARKED = re.compile(r"<!-- ([\w -]+) -->\n.*?<!-- end of \1 -->", re.DOTALL)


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
