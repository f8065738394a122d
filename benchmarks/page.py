"""Updating the figures in docs/internals/benchmarks.md from results files, so that none is written by hand.

python -m benchmarks.page benchmarks/results/latest.json docs/internals/benchmarks.md

Results of other machines and other Pythons are in the folder `others` beside the file: a column each.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path

from benchmarks.acceptance import Criterion, criteria
from benchmarks.report import acceptance, heading, measured, whole
from benchmarks.results import Results, load
from benchmarks.tables import Table

_BEGIN, _END = "<!-- {} -->", "<!-- end of {} -->"
SUMMARY, OTHERS, TABLES = "summary", "others", "tables"
_COMPARED = ("throughput", "latency", "payloads", "features")
"""The goals by whose ratios machines are compared."""


def blocks(results: Results, others: Sequence[Results]) -> dict[str, str]:
    """The text between the marks of each name."""
    return {
        SUMMARY: f"{heading(results)}\n\n{_bare(acceptance(criteria(results)))}",
        OTHERS: _bare(_beside([results, *others])),
        TABLES: whole(results, markdown=True, judged=False).partition("\n\n")[2],
    }


def filled(page: str, file: Path) -> str:
    """Replace the text between the marks in a page. Raises ValueError if the page lacks them."""
    others = [load(path) for path in sorted(file.parent.glob("others/*.json"))]
    for name, text in blocks(load(file), others).items():
        begin, end = _BEGIN.format(name), _END.format(name)
        if page.count(begin) != 1 or page.count(end) != 1:
            raise ValueError(f"the page needs {begin!r} and {end!r}, once each")
        before, _, rest = page.partition(begin)
        page = f"{before}{begin}\n\n{text}\n\n{end}{rest.partition(end)[2]}"
    return page


def _beside(runs: Sequence[Results]) -> Table:
    """The goals that are ratios, with a column for each run."""
    found = [{_name(goal): goal for goal in criteria(run) if goal.id in _COMPARED} for run in runs]
    rows = [[name, *(measured(goals[name]) for goals in found)] for name in found[0]]
    return Table("others", ["", *map(_machine, runs)], rows)


def _name(goal: Criterion) -> str:
    """Without the peer, which may be another one elsewhere."""
    return goal.what.partition(" (")[0]


def _machine(run: Results) -> str:
    return (
        f"{run.machine['cpu']}, {run.machine['python']}, {run.versions['rpcfw'].partition(' with the ')[2]}"
    )


def _bare(table: Table) -> str:
    """A table without its heading."""
    return table.markdown().partition("\n\n")[2]


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("file", type=Path, help="what `python -m benchmarks --json` wrote")
    parser.add_argument("page", type=Path, help="the page whose figures are replaced")
    arguments = parser.parse_args()
    page = filled(arguments.page.read_text(encoding="utf-8"), arguments.file)
    arguments.page.write_text(page, encoding="utf-8")


if __name__ == "__main__":
    main()
