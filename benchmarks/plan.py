"""The plan of a run: what is measured, in which order and for how long."""

import dataclasses
from collections.abc import Collection, Sequence

from benchmarks.catalog import Kind
from benchmarks.processes import Description
from benchmarks.subject import Task, Workload

ROUNDS, QUICK_ROUNDS = 3, 1
PUBLISHED_ROUNDS = 7
"""The minimum number of rounds for a figure in the manual."""
QUICK_WARM_UP_S = 0.05
_OVERHEAD_S = 0.25
"""Seconds that a sample takes besides its measurement: warm-up, connections and separate latencies."""
_SLOW = {
    Workload.SERVER_STREAM: 0.9,
    Workload.CLIENT_STREAM: 0.6,
    Workload.ORDER_STREAM: 0.3,
    Workload.COLD_START: 2.0,
}
"""Further seconds of slow workloads. Used for the estimate of the remaining time only."""
LOADS = (10, 20, 30, 40, 50, 60, 70, 80, 90, 100)
"""Percent of the peak."""


@dataclasses.dataclass(frozen=True, slots=True)
class Stage:
    """A workload at a depth, and its rounds.

    Attributes:
        workload: the workload.
        depth: calls in flight, connections for IDLE, or percent for OFFERED_LOAD.
        seconds: duration of each sample.
        rounds: number of samples of each subject.
        peers: whether other frameworks take part.
        peer_rounds: number of rounds for each of them; None for all.
    """

    workload: Workload
    depth: int
    seconds: float
    rounds: int = ROUNDS
    peers: bool = True
    peer_rounds: int | None = None

    @property
    def title(self) -> str:
        """The heading in tables."""
        name = self.workload.replace("_", " ")
        if self.workload is Workload.IDLE:
            return f"{self.depth:,} idle connections"
        if self.workload is Workload.OFFERED_LOAD:
            return f"offered load, {self.depth} % of the peak"
        if self.workload in (Workload.GET_ORDER, Workload.ECHO):
            return f"{name}, {self.depth} in flight"
        return name

    @property
    def task(self) -> Task:
        """The task for a subject."""
        return Task(self.workload, self.depth, self.seconds)

    def takes(self, kind: Kind, description: Description) -> bool:
        """Whether a subject takes part."""
        if self.workload not in description.workloads or (kind is Kind.PEER and not self.peers):
            return False
        return self.workload not in (Workload.GET_ORDER, Workload.ECHO) or self.depth in description.depths

    def cost_s(self, kind: Kind) -> float:
        """Estimated seconds for all rounds of a subject."""
        rounds = self.rounds
        if kind is Kind.PEER and self.peer_rounds is not None:
            rounds = min(rounds, self.peer_rounds)
        more = self.depth / 3000 + 1.2 if self.workload is Workload.IDLE else 0.0
        return rounds * (self.seconds + _OVERHEAD_S + _SLOW.get(self.workload, 0.0) + more)


def stages(*, quick: bool, only: Collection[Workload] = (), rounds: int | None = None) -> Sequence[Stage]:
    """Return all stages, or those of these workloads. `rounds` overrides the rounds of every stage."""
    seconds = 0.1 if quick else 0.3
    found = [
        Stage(Workload.GET_ORDER, 1, seconds if quick else 0.5, PUBLISHED_ROUNDS),
        Stage(Workload.GET_ORDER, 64, seconds if quick else 1.0, PUBLISHED_ROUNDS),
    ]
    if not quick:
        found.append(Stage(Workload.GET_ORDER, 256, seconds))
    found.append(Stage(Workload.ECHO, 1, seconds))
    found += [
        Stage(workload, 1, seconds)
        for workload in (
            Workload.DOWNLOAD,
            Workload.UPLOAD,
            Workload.LARGE_ECHO,
            Workload.SERVER_STREAM,
            Workload.CLIENT_STREAM,
            Workload.ORDER_STREAM,
            Workload.MANY_CLIENTS,
            Workload.ONEWAY,
        )
    ]
    found.append(Stage(Workload.COLD_START, 1, seconds, PUBLISHED_ROUNDS))
    found.append(Stage(Workload.WORKERS, 1, 0.3 if quick else 2.0))
    found.append(Stage(Workload.IDLE, 1_000, 0.0, peers=not quick, peer_rounds=1))
    if not quick:
        found.append(Stage(Workload.IDLE, 10_000, 0.0, peers=False))
    loads = LOADS[1::3] if quick else LOADS
    found += [Stage(Workload.OFFERED_LOAD, load, seconds, peers=False) for load in loads]
    found.append(Stage(Workload.OVERLOAD, 1, 1.0 if quick else 10.0))
    if rounds or quick:
        found = [dataclasses.replace(stage, rounds=rounds or QUICK_ROUNDS) for stage in found]
    return [stage for stage in found if not only or stage.workload in only]
