"""Compare the CPU time of client and server together, for sync code, errors, large values, connections and startup.

    python -m benchmarks.ways [--rounds 15] [--seconds 0.3] [NAME ...]

The exit status is 1 if a target is missed, and 2 if a subject fails.
"""

import sys
from collections.abc import Sequence
from statistics import median

from benchmarks import cpu_time
from benchmarks.results import RPCFW, Series
from benchmarks.tables import Table, number, ratio_with_range
from benchmarks.ways.cases import WAYS

_HEADER = ("Way", "rpcfw", "Relative to", "Its time", "Ratio", "Target, at most")


def _tables(series: Sequence[Series]) -> list[Table]:
    rows = [_cells(each, each.fastest) for each in series if each.fastest]
    return [Table("CPU time of client and server, in microseconds", _HEADER, rows)]


def _cells(series: Series, peer: str) -> list[str]:
    verdict = "met" if series.met else "missed"
    return [
        series.title,
        number(median(series.cpu_us(RPCFW))),
        peer,
        number(median(series.cpu_us(peer))),
        ratio_with_range(series.ratios),
        f"{series.at_most:g}x, {verdict}",
    ]


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit status."""
    return cpu_time.run(__doc__, WAYS, _tables, arguments)


if __name__ == "__main__":
    sys.exit(main())
