"""The figures of a run, their ratios to grpcio, and their table."""

from __future__ import annotations

import dataclasses
import math
import re
from collections.abc import Iterable
from statistics import median

from benchmarks.tables import Table, number, times

SUBJECTS = ("native", "gRPC", "grpcio")
LIMIT_S = 10.0
"""The longest wait for one call."""
_MEANING = "A ratio is rpcfw's time divided by grpcio's, or grpcio's rate divided by rpcfw's. Above 1, rpcfw is slower."


@dataclasses.dataclass(frozen=True)
class Row:
    """One measurement at one distance.

    Attributes:
        rtt_ms: the round trip of the link.
        label: the name of the measurement, which ends with its unit.
        rounds: each subject's figure in every round.
    """

    rtt_ms: float
    label: str
    rounds: dict[str, list[float]] = dataclasses.field(default_factory=dict)

    @property
    def is_rate(self) -> bool:
        """Whether the figures are rates, and not times."""
        return self.label.endswith("(MB/s)")

    def ratio(self, subject: str) -> float:
        """Return a subject's median time divided by grpcio's. For a rate, this compares the time per byte."""
        ours = median(self.rounds[subject])
        theirs = median(self.rounds["grpcio"])
        if self.is_rate:
            return theirs / ours if ours else math.inf
        return ours / theirs

    def cells(self) -> list[str]:
        """Return the cells of this row in the table."""
        figures = [self._figure(subject) for subject in SUBJECTS]
        return [
            self.label,
            f"{self.rtt_ms:g} ms",
            *figures,
            times(self.ratio("native")),
            times(self.ratio("gRPC")),
        ]

    def _figure(self, subject: str) -> str:
        figure = median(self.rounds[subject])
        if not self.is_rate and figure >= LIMIT_S * 1000:
            return f"over {number(figure)}"
        return number(figure)


def table(rows: Iterable[Row], mbit: float, note: str = "") -> Table:
    """Return the table of a run."""
    header = [
        "Measurement",
        "Round trip",
        "rpcfw native",
        "rpcfw gRPC",
        "grpcio",
        "Native ratio",
        "gRPC ratio",
    ]
    cells = [row.cells() for row in rows]
    return Table(f"A link of {mbit:g} Mbit/s", header, cells, f"{_MEANING}\n\n{note}".strip())


@dataclasses.dataclass(frozen=True)
class PublishedCall:
    """The times of a small call in the manual's table, and the caption that names their machine and versions."""

    native_ms: float
    grpcio_ms: float
    caption: str


def published_call(page: str, rtt_ms: float) -> PublishedCall:
    """Return the small call at one distance from the manual's page. Raises ValueError if the page lacks it."""
    section = page.partition("<!-- distance: table -->")[2].partition("<!-- end of distance: table -->")[0]
    row = re.search(rf"^\| small call \(ms\) \| {rtt_ms:g} ms \|(.*)", section, re.MULTILINE)
    if row is None:
        raise ValueError(f"the page's table of distance needs the small call at {rtt_ms:g} ms")
    native, _, grpcio, *_ = row[1].replace(",", "").split("|")
    return PublishedCall(float(native), float(grpcio), caption=section.strip().splitlines()[-1])
