"""The rows of the table: which call is made, which subjects are compared, and the goal for their ratio."""

import dataclasses
import enum
from collections.abc import Collection

SIZES = (1, 50, 1000)
NEW_ROWS = 100
STARTUP_METHODS = 500
CONCURRENT_CALLS = 64
"""The calls in flight for batches, and for small calls, whose system calls would otherwise hide a feature's cost."""


class Work(enum.StrEnum):
    """The kind of rows that a call returns, or one of the other measurements."""

    MODELS = "models"
    DATACLASSES = "dataclasses"
    ORM = "orm"
    DICTS = "dicts"
    REQUEST = "request"
    STARTUP = "startup"
    STREAM = "stream"
    NEW = "new"
    SUBCLASSES = "subclasses"
    ENVELOPE = "envelope"
    PAGE = "page"
    TUPLES = "tuples"
    NAMED = "named"
    ENUMS = "enums"
    COUNTERS = "counters"
    FLOATS = "floats"
    LINES = "lines"


class Feature(enum.StrEnum):
    """The feature that a server uses in addition to an async method."""

    NONE = "none"
    DEPENDENCY = "dependency"
    YIELD = "yield"
    AROUND = "around"
    SYNC = "sync"
    MIDDLEWARE = "middleware"
    BATCH = "batch"
    TYPED = "typed"
    UNTYPED = "untyped"
    IDEMPOTENCY = "idempotency"
    TOGETHER = "together"


class Section(enum.StrEnum):
    """A table of the report: rows without features, with one or three, with other shapes, or without models."""

    PLAIN = "plain"
    FEATURES = "features"
    TOGETHER = "together"
    SHAPES = "shapes"
    VALUES = "values"


ROW_KINDS = {
    Work.MODELS: "Pydantic models",
    Work.DATACLASSES: "Dataclasses",
    Work.ORM: "SQLAlchemy rows",
    Work.DICTS: "Dicts",
}
_SHAPE_TITLES = {
    Work.SUBCLASSES: "Instances of a subclass",
    Work.ENVELOPE: "Models in an untyped dict, with yield",
    Work.PAGE: "SQLAlchemy rows in a dict for a model, with yield",
}
_VALUE_TITLES = {
    Work.TUPLES: "SQLAlchemy rows for tuples",
    Work.NAMED: "Named tuples for tuples",
    Work.ENUMS: "IntEnum members for ints",
    Work.COUNTERS: "Counters in a dict",
    Work.FLOATS: "Floats",
    Work.LINES: "Dicts in an untyped dict",
}
_FEATURE_TITLES = {
    Feature.YIELD: "Dependency with yield",
    Feature.AROUND: "around",
    Feature.SYNC: "Sync handler",
    Feature.MIDDLEWARE: "Middleware that holds the result",
    Feature.BATCH: "Batch with copy=True",
}


@dataclasses.dataclass(frozen=True, slots=True)
class Case:
    """The work that every subject does. `size` is the number of rows in the result, or 0 if it has none."""

    work: Work
    size: int = 0
    feature: Feature = Feature.NONE
    in_flight: int = 1

    @classmethod
    def parse(cls, key: str) -> Case:
        """Return the case with this `key`."""
        work, size, feature, in_flight = key.split("/")
        return cls(Work(work), int(size), Feature(feature), int(in_flight))

    @property
    def key(self) -> str:
        """The form in which the case is sent to a subject."""
        return f"{self.work}/{self.size}/{self.feature}/{self.in_flight}"

    @property
    def title(self) -> str:
        """The label in the table and in the picture."""
        match self.work:
            case Work.REQUEST:
                return "1 MB request"
            case Work.STARTUP:
                return f"{STARTUP_METHODS} methods"
            case Work.STREAM:
                return f"Streamed models: {self.size:,}"
            case Work.NEW:
                return f"New models: {self.size:,}"
            case work if work in _VALUE_TITLES:
                return f"{_VALUE_TITLES[work]}: {self.size:,}"
            case work if work in _SHAPE_TITLES:
                return f"{_SHAPE_TITLES[work]}: {self.size:,}"
            case _:
                return f"{ROW_KINDS[self.work]}: {self.size:,}"


@dataclasses.dataclass(frozen=True, slots=True)
class Pairing:
    """One of rpcfw's subjects, and the peer to compare it with.

    Attributes:
        title: the name of this part of the table.
        protocol: rpcfw's protocol, as `--protocol` names it.
        ours: rpcfw's subject, as a name for `benchmarks.subject.load`.
        peer: the name of the other framework, or of the call without the feature.
        theirs: the peer's subject.
        at_most: the goal for rpcfw's CPU time divided by the peer's, if there is one.
        baseline: the feature of the peer's call, if it differs from that of rpcfw's call.
    """

    title: str
    protocol: str
    ours: str
    peer: str
    theirs: str
    at_most: float | None
    baseline: Feature | None = None


JSON = Pairing("JSON", "json", "everyday.on_rpcfw:json", "FastAPI", "everyday.on_fastapi", 1.0)
NATIVE = Pairing("Native", "native", "everyday.on_rpcfw:native", "grpcio", "everyday.on_grpcio", 1.0)
GRPC = Pairing("gRPC", "grpc", "everyday.on_rpcfw:grpc", "grpcio", "everyday.on_grpcio", 1.5)
STARTUP = Pairing("Startup", "grpc", "everyday.startup:rpcfw", "FastAPI", "everyday.startup:fastapi", 3.0)
PROTOCOLS = (JSON, NATIVE, GRPC)
_SHAPES = dataclasses.replace(JSON, at_most=1.1)

_JSON_FEATURES = "everyday.features_on_rpcfw:json"
_NATIVE_FEATURES = "everyday.features_on_rpcfw:native"
_FASTAPI_FEATURES = "everyday.features_on_fastapi"
_TOGETHER = (
    Pairing("JSON", "json", _JSON_FEATURES, "FastAPI", _FASTAPI_FEATURES, 1.0),
    Pairing("Native", "native", _NATIVE_FEATURES, "FastAPI", _FASTAPI_FEATURES, 1.0),
)
_TYPED = Pairing(
    "Native", "native", _NATIVE_FEATURES, "declared as Any", _NATIVE_FEATURES, 2.0, Feature.UNTYPED
)
_KEYED = Pairing("JSON", "json", _JSON_FEATURES, "no idempotency key", _JSON_FEATURES, None, Feature.TYPED)

RESULTS = [Case(kind, size) for kind in ROW_KINDS for size in SIZES]
CALLS = [*RESULTS, Case(Work.REQUEST)]


@dataclasses.dataclass(frozen=True, slots=True)
class Row:
    """A row of a table."""

    pairing: Pairing
    case: Case

    @property
    def peer_case(self) -> Case:
        """The work that the peer does."""
        if self.pairing.baseline is None:
            return self.case
        return dataclasses.replace(self.case, feature=self.pairing.baseline)

    @property
    def section(self) -> Section:
        """The table that contains this row."""
        if self.case.work in _SHAPE_TITLES:
            return Section.SHAPES
        if self.case.work in _VALUE_TITLES:
            return Section.VALUES
        match self.case.feature:
            case Feature.NONE:
                return Section.PLAIN
            case Feature.TOGETHER:
                return Section.TOGETHER
            case _:
                return Section.FEATURES

    @property
    def title(self) -> str:
        """The label in the table."""
        parts = [self.case.title]
        if self.section is Section.FEATURES:
            parts.insert(0, _FEATURE_TITLES[self.case.feature])
        if self.case.in_flight > 1:
            parts.append(f"{self.case.in_flight} in flight")
        return "; ".join(parts)


@dataclasses.dataclass(frozen=True, slots=True)
class Overhead:
    """The goal for a feature's cost on the native protocol.

    Attributes:
        feature: the feature to measure.
        call: the call to add it to.
        peer: the name of the call without the feature.
        at_most: the goal for the CPU time with the feature divided by the time without it.
        baseline: the feature that replaces it in the other call.
    """

    feature: Feature
    call: Case
    peer: str
    at_most: float
    baseline: Feature = Feature.NONE

    def row(self, title: str, subject: str, at_most: float | None) -> Row:
        """Return the row for one protocol."""
        pairing = Pairing(title, title.lower(), subject, self.peer, subject, at_most, self.baseline)
        return Row(pairing, dataclasses.replace(self.call, feature=self.feature))


_SMALL = Case(Work.MODELS, 1, in_flight=CONCURRENT_CALLS)
_LARGE = Case(Work.MODELS, max(SIZES))
_OVERHEADS = (
    Overhead(Feature.YIELD, _SMALL, "plain dependency", 2.8, baseline=Feature.DEPENDENCY),
    Overhead(Feature.YIELD, _LARGE, "no dependency", 1.3),
    Overhead(Feature.AROUND, _SMALL, "no middleware", 2.8),
    Overhead(Feature.AROUND, _LARGE, "no middleware", 1.3),
    Overhead(Feature.SYNC, _LARGE, "async handler", 1.45),
    Overhead(Feature.MIDDLEWARE, _SMALL, "no middleware", 2.1),
    Overhead(Feature.MIDDLEWARE, _LARGE, "no middleware", 2.1),
    Overhead(Feature.MIDDLEWARE, Case(Work.STREAM, max(SIZES)), "no middleware", 1.2),
    Overhead(Feature.BATCH, Case(Work.NEW, NEW_ROWS, in_flight=CONCURRENT_CALLS), "no batch", 1.6),
)


def _all_rows() -> list[Row]:
    rows = [Row(pairing, case) for pairing in PROTOCOLS for case in CALLS]
    rows.append(Row(STARTUP, Case(Work.STARTUP)))
    rows += [overhead.row("Native", _NATIVE_FEATURES, overhead.at_most) for overhead in _OVERHEADS]
    rows += [overhead.row("JSON", _JSON_FEATURES, at_most=None) for overhead in _OVERHEADS]
    together = [dataclasses.replace(case, feature=Feature.TOGETHER) for case in RESULTS]
    rows += [Row(pairing, case) for pairing in _TOGETHER for case in together]
    rows += [Row(_SHAPES, Case(work, max(SIZES))) for work in _SHAPE_TITLES]
    numbers = [work for work in _VALUE_TITLES if work is not Work.LINES]
    rows += [Row(_TYPED, Case(work, max(SIZES), Feature.TYPED)) for work in numbers]
    rows.append(Row(_KEYED, Case(Work.LINES, max(SIZES), Feature.IDEMPOTENCY)))
    return rows


def select(
    protocols: Collection[str] = (),
    kinds: Collection[str] = (),
    sizes: Collection[int] = (),
    features: Collection[str] = (),
) -> list[Row]:
    """Return the rows that pass all filters. An empty filter passes every row."""
    rows = _all_rows()
    if protocols:
        rows = [row for row in rows if row.pairing.protocol in protocols]
    if kinds:
        rows = [row for row in rows if row.case.work in kinds]
    if sizes:
        rows = [row for row in rows if row.case.size in sizes]
    if features:
        rows = [row for row in rows if row.case.feature in features]
    return rows
