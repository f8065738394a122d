"""The figures of a run, their ratios to grpcio, and their table."""

import dataclasses
import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median

from benchmarks.tables import Table, number, times

SUBJECTS = ("native", "gRPC", "grpcio")
LIMIT_S = 10.0
"""The longest wait for one call."""
_MEANING = "The last two columns compare rpcfw with grpcio. Below 1, rpcfw is slower."
_HEADER = (
    "Measurement",
    "Round trip",
    "rpcfw native",
    "rpcfw gRPC",
    "grpcio",
    "Native is faster by",
    "gRPC is faster by",
)
_SMALL_CALL = "small call (ms)"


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
        """Return how many times as fast as grpcio a subject is, from the medians of their rounds."""
        ours = median(self.rounds[subject])
        theirs = median(self.rounds["grpcio"])
        if self.is_rate:
            return ours / theirs if theirs else math.inf
        return theirs / ours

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


@dataclasses.dataclass(frozen=True)
class Run:
    """The rows of a run, with its machine, its versions and the bandwidth of its link."""

    machine: Mapping[str, str | int]
    versions: Mapping[str, str]
    mbit: float
    rows: Sequence[Row]

    def to_json(self) -> str:
        """Return the run as a JSON document, which `load` reads."""
        return json.dumps(dataclasses.asdict(self), indent=2)

    @property
    def caption(self) -> str:
        """The number of rounds, the versions and the machine."""
        rounds = len(self.rows[0].rounds["grpcio"])
        method = "Each figure is one sample."
        if rounds > 1:
            method = f"Each figure is the median of {rounds} rounds."
        versions = "rpcfw {rpcfw}, grpcio {grpcio}".format_map(self.versions)
        host = "{python}, on {cores} cores of {cpu}".format_map(self.machine)
        return f"{method} Measured with {versions} and {host}."

    def small_call(self, rtt_ms: float) -> Row:
        """Return the small call at one distance. Raises ValueError if it was not measured."""
        for row in self.rows:
            if (row.label, row.rtt_ms) == (_SMALL_CALL, rtt_ms):
                return row
        raise ValueError(f"the results of distance need the small call at {rtt_ms:g} ms")

    def table(self) -> Table:
        """Return the table with every row."""
        cells = [row.cells() for row in self.rows]
        return Table(f"A link of {self.mbit:g} Mbit/s", _HEADER, cells, f"{_MEANING}\n\n{self.caption}")


def load(file: Path) -> Run:
    """Read a run from a JSON file."""
    document = json.loads(file.read_bytes())
    rows = [Row(**row) for row in document["rows"]]
    return Run(document["machine"], document["versions"], document["mbit"], rows)
