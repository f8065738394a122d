"""The rows of the table: which call is made, which subjects are compared, and the goal for their ratio."""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Collection

SIZES = (1, 50, 1000)
STARTUP_METHODS = 500


class Work(enum.StrEnum):
    """The kind of rows that a call returns, or one of the two other measurements."""

    MODELS = "models"
    DATACLASSES = "dataclasses"
    ORM = "orm"
    DICTS = "dicts"
    REQUEST = "request"
    STARTUP = "startup"


ROW_KINDS = {
    Work.MODELS: "Pydantic models",
    Work.DATACLASSES: "Dataclasses",
    Work.ORM: "SQLAlchemy rows",
    Work.DICTS: "Dicts",
}


@dataclasses.dataclass(frozen=True, slots=True)
class Case:
    """The work that every subject does. `size` is the number of rows in the result, or 0 if it has none."""

    work: Work
    size: int = 0

    @classmethod
    def parse(cls, key: str) -> Case:
        """Return the case with this `key`."""
        work, size = key.split("/")
        return cls(Work(work), int(size))

    @property
    def key(self) -> str:
        """The form in which the case is sent to a subject."""
        return f"{self.work}/{self.size}"

    @property
    def title(self) -> str:
        """The label in the table and in the picture."""
        match self.work:
            case Work.REQUEST:
                return "1 MB request"
            case Work.STARTUP:
                return f"{STARTUP_METHODS} methods"
            case _:
                return f"{ROW_KINDS[self.work]}: {self.size:,}"


@dataclasses.dataclass(frozen=True, slots=True)
class Pairing:
    """One of rpcfw's subjects, and the peer to compare it with.

    Attributes:
        title: the name of this part of the table.
        protocol: rpcfw's protocol, as `--protocol` names it.
        ours: rpcfw's subject, as a name for `benchmarks.subject.load`.
        peer: the name of the other framework.
        theirs: the subject of the other framework.
        at_most: the goal for rpcfw's CPU time divided by the peer's.
    """

    title: str
    protocol: str
    ours: str
    peer: str
    theirs: str
    at_most: float


JSON = Pairing("JSON", "json", "everyday.on_rpcfw:json", "FastAPI", "everyday.on_fastapi", 1.0)
NATIVE = Pairing("Native", "native", "everyday.on_rpcfw:native", "grpcio", "everyday.on_grpcio", 1.0)
GRPC = Pairing("gRPC", "grpc", "everyday.on_rpcfw:grpc", "grpcio", "everyday.on_grpcio", 1.5)
STARTUP = Pairing("Startup", "grpc", "everyday.startup:rpcfw", "FastAPI", "everyday.startup:fastapi", 3.0)
PROTOCOLS = (JSON, NATIVE, GRPC)

RESULTS = [Case(kind, size) for kind in ROW_KINDS for size in SIZES]
CALLS = [*RESULTS, Case(Work.REQUEST)]


@dataclasses.dataclass(frozen=True, slots=True)
class Row:
    """A row of the table."""

    pairing: Pairing
    case: Case


def select(
    protocols: Collection[str] = (), kinds: Collection[str] = (), sizes: Collection[int] = ()
) -> list[Row]:
    """Return the rows that pass all filters. An empty filter passes every row."""
    rows = [Row(pairing, case) for pairing in PROTOCOLS for case in CALLS]
    rows.append(Row(STARTUP, Case(Work.STARTUP)))
    if protocols:
        rows = [row for row in rows if row.pairing.protocol in protocols]
    if kinds:
        rows = [row for row in rows if row.case.work in kinds]
    if sizes:
        rows = [row for row in rows if row.case.size in sizes]
    return rows
