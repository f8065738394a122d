"""The results of a run, as saved in a file, and the ratios computed from them.

A ratio is computed for each round, with the reference of the same round, and the median of these counts. So it does not
matter if the machine is faster in one round than in another.
"""

import dataclasses
import json
import statistics
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Literal

from benchmarks.catalog import Kind
from benchmarks.subject import LARGE_BYTES, Sample, Workload
from benchmarks.tables import number, rate

FORMAT = 1
MAX_LATENCIES = 200
"""Number of latencies of a sample that are saved."""
RPCFW, AWAITED = "rpcfw", "raw uvloop, awaited"
SHORT_SCRIPTS = "a script that makes one call"
"""The table of whole processes."""
PRODUCTION = "production"
"""The table of the production call."""
Side = Literal["server", "client", "both"]
_MIB, _KIB = 1 << 20, 1 << 10


@dataclasses.dataclass(slots=True)
class Round:
    """One sample. Latencies are in microseconds, an even selection of all; None if there are none.

    Processor time is per call or item, in microseconds; 0 if it was not measured.
    """

    count: int
    elapsed_s: float
    per_s: float
    p50: float | None = None
    p99: float | None = None
    p999: float | None = None
    client_cpu_us: float = 0.0
    server_cpu_us: float = 0.0
    server_bytes: int | None = None
    figures: dict[str, float] = dataclasses.field(default_factory=dict)
    latencies_us: list[float] = dataclasses.field(default_factory=list)

    @classmethod
    def of(cls, sample: Sample) -> Round:
        """Convert a sample."""
        latencies = sorted(sample.latencies_us)
        p50, p99, p999 = (percentile(latencies, share) for share in (0.5, 0.99, 0.999))
        return cls(
            sample.count,
            round(sample.elapsed_s, 6),
            round(sample.count / sample.elapsed_s, 2) if sample.elapsed_s else 0.0,
            p50,
            p99,
            p999,
            round(sample.client_cpu_s / max(sample.count, 1) * 1e6, 3),
            round(sample.server_cpu_s / max(sample.count, 1) * 1e6, 3),
            sample.server_bytes,
            {name: round(value, 4) for name, value in sample.figures.items()},
            selected(latencies, MAX_LATENCIES),
        )

    def cpu_us(self, side: Side) -> float:
        """Return the CPU time of one side, or the sum of both."""
        match side:
            case "server":
                return self.server_cpu_us
            case "client":
                return self.client_cpu_us
            case "both":
                return self.client_cpu_us + self.server_cpu_us


@dataclasses.dataclass(slots=True)
class Cell:
    """The rounds of one subject with one workload. A failed round is None."""

    workload: Workload
    depth: int
    subject: str
    rounds: list[Round | None]


@dataclasses.dataclass(slots=True)
class Failure:
    """A subject that could not be measured, and the reason."""

    subject: str
    kind: Kind
    what: str
    reason: str


@dataclasses.dataclass(slots=True)
class SubjectInfo:
    """What a subject reports about itself."""

    kind: Kind
    module: str
    setting: str
    versions: dict[str, str]


@dataclasses.dataclass(slots=True)
class Series:
    """The interleaved rounds of subjects that make the same call, which are compared by CPU time.

    Attributes:
        table: the table that shows it.
        title: the call.
        rounds: by the name of each subject, beginning with rpcfw's. A subject that failed has none.
        side: the process whose CPU time is compared, or both.
        at_most: the target for `ratios`, if there is one.
    """

    table: str
    title: str
    rounds: dict[str, list[Round]]
    side: Side = "server"
    at_most: float | None = None

    def cpu_us(self, subject: str) -> list[float]:
        """Return a subject's CPU time per call in each round."""
        return [each.cpu_us(self.side) for each in self.rounds.get(subject, [])]

    def rates(self, subject: str) -> list[float]:
        """Return a subject's calls per second in each round."""
        return [each.per_s for each in self.rounds.get(subject, [])]

    @property
    def fastest(self) -> str | None:
        """The other subject with the lowest median CPU time; None if all failed."""
        others = [name for name in list(self.rounds)[1:] if self.rounds[name]]
        return min(others, key=lambda name: statistics.median(self.cpu_us(name)), default=None)

    @property
    def ratios(self) -> list[float]:
        """rpcfw's CPU time divided by that of the fastest other subject, for each round."""
        if self.fastest is None:
            return []
        pairs = zip(self.cpu_us(RPCFW), self.cpu_us(self.fastest), strict=True)
        return [ours / theirs for ours, theirs in pairs]

    @property
    def met(self) -> bool | None:
        """Whether the median ratio meets the target; None if there is no target or a subject failed."""
        if self.at_most is None or not all(self.rounds.values()):
            return None
        return statistics.median(self.ratios) <= self.at_most


@dataclasses.dataclass(slots=True)
class Results:
    """The results of a run."""

    date: str
    machine: dict[str, Any]
    versions: dict[str, str]
    settings: dict[str, Any]
    subjects: dict[str, SubjectInfo] = dataclasses.field(default_factory=dict)
    cells: list[Cell] = dataclasses.field(default_factory=list)
    failures: list[Failure] = dataclasses.field(default_factory=list)
    series: list[Series] = dataclasses.field(default_factory=list)

    def cell(self, workload: Workload, depth: int, subject: str) -> Cell | None:
        """The results of one subject, if it has at least one round."""
        for cell in self.cells:
            if (cell.workload, cell.depth, cell.subject) == (workload, depth, subject) and any(cell.rounds):
                return cell
        return None

    def stages(self) -> list[tuple[Workload, int]]:
        """Workloads and numbers of calls in flight, in the order of the run."""
        return list(dict.fromkeys((cell.workload, cell.depth) for cell in self.cells if any(cell.rounds)))

    def cells_of(self, workload: Workload, depth: int) -> list[Cell]:
        """All results of a stage."""
        return [
            cell
            for cell in self.cells
            if (cell.workload, cell.depth) == (workload, depth) and any(cell.rounds)
        ]

    def ratios(self, cell: Cell, other: Cell | None) -> list[float]:
        """The main figure relative to another subject's, for each round; empty if there is none."""
        if other is None:
            return []
        value = metric(cell.workload, cell.depth).value
        pairs = zip(cell.rounds, other.rounds, strict=False)
        return [
            value(mine) / value(its)
            for mine, its in pairs
            if mine is not None and its is not None and value(its)
        ]

    def ratio(self, cell: Cell | None, other: Cell | None) -> float | None:
        """The median of `ratios`."""
        found = [] if cell is None else self.ratios(cell, other)
        return statistics.median(found) if found else None

    def reference(self, cell: Cell) -> Cell | None:
        """The result of the limit to which this one is compared."""
        name = REFERENCES.get(cell.workload)
        return None if name is None else self.cell(cell.workload, cell.depth, name)

    def peers(self, workload: Workload, depth: int) -> list[Cell]:
        """The results of other frameworks in a stage."""
        return [
            cell for cell in self.cells_of(workload, depth) if self.subjects[cell.subject].kind is Kind.PEER
        ]


@dataclasses.dataclass(frozen=True, slots=True)
class Metric:
    """The main figure of a workload."""

    unit: str
    value: Callable[[Round], float]
    higher_is_better: bool = True

    def median(self, cell: Cell) -> float:
        """The median of all rounds."""
        return statistics.median(self.value(found) for found in cell.rounds if found is not None)

    def text(self, cell: Cell) -> str:
        """Return the median as text, without its unit."""
        show = rate if self.unit.endswith("/s") else number
        return show(self.median(cell))


REFERENCES = {
    Workload.GET_ORDER: AWAITED,
    Workload.ECHO: AWAITED,
    Workload.MANY_CLIENTS: AWAITED,
    Workload.IDLE: AWAITED,
    Workload.OFFERED_LOAD: AWAITED,
    Workload.DOWNLOAD: "blocking sockets",
    Workload.UPLOAD: "blocking sockets",
    Workload.LARGE_ECHO: "blocking sockets",
    Workload.SERVER_STREAM: "raw uvloop, batched",
    Workload.CLIENT_STREAM: "raw uvloop, batched",
    Workload.ORDER_STREAM: "raw uvloop, batched",
    Workload.ONEWAY: "raw uvloop, datagrams",
    Workload.WORKERS: "rpcfw, 1 worker",
    Workload.COLD_START: "raw uvloop",
}
"""The limit of each workload. An overload is compared with the peak of its own run."""

_PER_S = Metric("calls/s", lambda found: found.per_s)
_LATENCY = Metric("us", lambda found: found.p50 or 0.0, higher_is_better=False)
_ITEMS = Metric("items/s", lambda found: found.per_s)
_PAYLOAD = Metric("MiB/s", lambda found: found.per_s * LARGE_BYTES / _MIB)
_MEMORY = Metric(
    "KiB per connection",
    lambda found: (found.server_bytes or 0) / _KIB / max(found.count, 1),
    higher_is_better=False,
)
_COLD = Metric("ms to the first reply", lambda found: found.figures["first_reply_ms"], higher_is_better=False)
_GOODPUT = Metric("of the peak", lambda found: found.figures["goodput_per_s"] / found.figures["peak_per_s"])
_METRICS = {
    Workload.DOWNLOAD: _PAYLOAD,
    Workload.UPLOAD: _PAYLOAD,
    Workload.LARGE_ECHO: _PAYLOAD,
    Workload.SERVER_STREAM: _ITEMS,
    Workload.CLIENT_STREAM: _ITEMS,
    Workload.ORDER_STREAM: _ITEMS,
    Workload.IDLE: _MEMORY,
    Workload.COLD_START: _COLD,
    Workload.OVERLOAD: _GOODPUT,
    Workload.OFFERED_LOAD: _LATENCY,
}


def metric(workload: Workload, depth: int) -> Metric:
    """The main figure of a workload with this number of calls in flight."""
    if workload in (Workload.GET_ORDER, Workload.ECHO) and depth == 1:
        return _LATENCY
    return _METRICS.get(workload, _PER_S)


def median_of(cell: Cell, value: Callable[[Round], float | None]) -> float | None:
    """The median of a figure over the rounds that have it."""
    figures = (value(each) for each in cell.rounds if each is not None)
    found = [figure for figure in figures if figure is not None]
    return statistics.median(found) if found else None


def spread(ratios: Iterable[float]) -> float:
    """The spread of the rounds: their range divided by the median."""
    found = list(ratios)
    return (max(found) - min(found)) / statistics.median(found) if found and statistics.median(found) else 0.0


def percentile(ordered: list[float], share: float) -> float | None:
    """The smallest value that this share of a sorted list does not exceed."""
    return round(ordered[min(len(ordered) - 1, int(share * len(ordered)))], 2) if ordered else None


def selected(ordered: list[float], most: int) -> list[float]:
    """At most `most` values of a sorted list, evenly selected, with the first and the last."""
    if len(ordered) > most:
        step = (len(ordered) - 1) / (most - 1)
        ordered = [ordered[round(index * step)] for index in range(most)]
    return [round(value, 1) for value in ordered]


def save(results: Results, path: Path, extra: dict[str, Any]) -> None:
    """Write a results file, with a line for each subject and workload."""
    document = {"format": FORMAT, **dataclasses.asdict(results), **extra}
    lists = ""
    for key in ("cells", "series"):
        lines = ",\n".join(json.dumps(each, separators=(",", ":")) for each in document.pop(key))
        lists += f',\n "{key}": [\n{lines}\n]'
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"{json.dumps(document, indent=1)[:-2]}{lists}}}\n", encoding="utf-8")


def load(path: Path) -> Results:
    """Read a results file. Raises ValueError if it is none, or has another format."""
    document = json.loads(path.read_text(encoding="utf-8"))
    if not isinstance(document, dict) or document.get("format") != FORMAT:
        raise ValueError(f"{path} is no results file of `python -m benchmarks` (format {FORMAT})")
    cells = [
        Cell(
            Workload(cell["workload"]),
            cell["depth"],
            cell["subject"],
            [None if found is None else Round(**found) for found in cell["rounds"]],
        )
        for cell in document["cells"]
    ]
    subjects = {
        name: SubjectInfo(Kind(info["kind"]), info["module"], info["setting"], info["versions"])
        for name, info in document["subjects"].items()
    }
    failures = [Failure(**{**found, "kind": Kind(found["kind"])}) for found in document["failures"]]
    series = [Series(**found) for found in document.get("series", [])]
    for each in series:
        rounds: dict[str, Any] = each.rounds
        each.rounds = {name: [Round(**fields) for fields in found] for name, found in rounds.items()}
    return Results(
        document["date"],
        document["machine"],
        document["versions"],
        document["settings"],
        subjects,
        cells,
        failures,
        series,
    )
