"""Write the figures of a results file into the manual and into the README file beside the results.

python -m benchmarks.page benchmarks/results/latest.json docs/internals/benchmarks.md
"""

from __future__ import annotations

import argparse
from pathlib import Path

from benchmarks.report import heading, whole
from benchmarks.results import RPCFW, Cell, Results, load, metric
from benchmarks.subject import Workload
from benchmarks.tables import Table

_BEGIN, _END = "<!-- summary -->", "<!-- end of summary -->"


def summary(results: Results) -> str:
    """Return a Markdown table that compares rpcfw with the other libraries."""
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
    return Table("summary", columns, rows).markdown().partition("\n\n")[2].strip()


def _figure(cell: Cell) -> float:
    return metric(cell.workload, cell.depth).median(cell)


def filled(page: str, results: Results) -> str:
    """Return a page with the summary between its markers. Raises ValueError if the page lacks them."""
    if page.count(_BEGIN) != 1 or page.count(_END) != 1:
        raise ValueError(f"the page needs {_BEGIN!r} and {_END!r}, once each")
    before, _, rest = page.partition(_BEGIN)
    return f"{before}{_BEGIN}\n\n{summary(results)}\n\n{_END}{rest.partition(_END)[2]}"


def all_figures(results: Results) -> str:
    """Return a Markdown page with every table of a run."""
    tables = whole(results, markdown=True, judged=False).partition("\n\n")[2].strip()
    return (
        "# Benchmark results\n\n"
        "This file is generated from `latest.json`. The [manual](../../docs/internals/benchmarks.md) describes the\n"
        f"method, and `others/` has the results of other machines.\n\n{heading(results)}\n\n{tables}\n"
    )


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("file", type=Path, help="the output of `python -m benchmarks --json`")
    parser.add_argument("page", type=Path, help="the page whose summary is replaced")
    arguments = parser.parse_args()
    results = load(arguments.file)
    arguments.page.write_text(filled(arguments.page.read_text(encoding="utf-8"), results), encoding="utf-8")
    arguments.file.with_name("README.md").write_text(all_figures(results), encoding="utf-8")


if __name__ == "__main__":
    main()
