"""The figures of a run, their ratios to grpcio, and their table."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable
from statistics import median

from benchmarks.tables import Table, number, times

SUBJECTS = ("native", "gRPC", "grpcio")
LIMIT_S = 10.0
"""The longest wait for one call."""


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
        """Return the median ratio of a subject's time to grpcio's. For a rate, this compares the time per byte."""
        pairs = zip(self.rounds[subject], self.rounds["grpcio"], strict=True)
        if self.is_rate:
            return median(theirs / ours if ours else math.inf for ours, theirs in pairs)
        return median(ours / theirs for ours, theirs in pairs)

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
    meaning = "A ratio above 1 means that rpcfw is slower than grpcio."
    return Table(
        f"A link of {mbit:g} Mbit/s", header, [row.cells() for row in rows], f"{meaning} {note}".strip()
    )
