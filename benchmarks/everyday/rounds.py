"""Measures rows in interleaved rounds, with a server process and a client process for each subject."""

import contextlib
import dataclasses
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from benchmarks import catalog
from benchmarks.cpu_time import cpu_us
from benchmarks.everyday import checkout
from benchmarks.everyday.cases import Case, Row, Work
from benchmarks.processes import RunningSubject, SubjectFailed
from benchmarks.progress import Bar
from benchmarks.results import RPCFW, Round, Series
from benchmarks.subject import Sample, Task, Workload

_NEW_PROCESSES_S = 4.0
"""The estimated time to start a server and its client."""


@dataclasses.dataclass(frozen=True, slots=True)
class Measurement:
    """The rounds of each row, and the versions of the measured packages."""

    series: dict[Row, Series]
    versions: dict[str, str]


@dataclasses.dataclass(frozen=True, slots=True)
class Turn:
    """One subject doing one case. Rows with the same peer share its turn."""

    module: str
    case: Case


class Sampler:
    """Takes samples, and starts each subject on first use. `stack` ends the processes."""

    def __init__(self, stack: contextlib.ExitStack, folder: Path, environment: Mapping[str, str]) -> None:
        self.versions: dict[str, str] = {}
        self._stack = stack
        self._folder = folder
        self._environment = environment
        self._running: dict[str, RunningSubject] = {}

    def sample(self, turn: Turn, seconds: float) -> Sample:
        """Measure a turn. Raises SubjectFailed."""
        if turn.case.work is Work.STARTUP:
            with self._started(turn.module) as subject:
                return subject.measure(Task(Workload.COLD_START))
        if turn.module not in self._running:
            self._running[turn.module] = self._stack.enter_context(self._started(turn.module))
        task = Task(Workload.GET_ORDER, seconds=seconds, case=turn.case.key)
        return self._running[turn.module].measure(task)

    @contextlib.contextmanager
    def _started(self, module: str) -> Iterator[RunningSubject]:
        entry = catalog.Entry(module, catalog.Kind.PEER, module)
        with RunningSubject(entry, self._folder, self._environment) as subject:
            self.versions |= subject.described().versions
            yield subject


def schedule(rows: Sequence[Row], rounds: int) -> list[Turn]:
    """Return the turns of all rounds. A peer's turn is in the middle of its rows, and every other round is reversed."""
    by_peer: dict[Turn, list[Turn]] = {}
    for row in rows:
        ours, theirs = _turns(row)
        by_peer.setdefault(theirs, []).append(ours)
    turns = []
    for theirs, compared in by_peer.items():
        middle = (len(compared) + 1) // 2
        turns += [*compared[:middle], theirs, *compared[middle:]]
    scheduled = []
    for _ in range(rounds):
        scheduled += turns
        turns.reverse()
    return scheduled


def measure(rows: Sequence[Row], rounds: int, seconds: float, library: Path) -> Measurement:
    """Measure the rows with the rpcfw in the checkout `library`. Raises SubjectFailed."""
    turns = schedule(rows, rounds)
    estimates_s = list(_estimates_s(turns, seconds))
    samples: dict[Turn, list[Round]] = {turn: [] for turn in turns}
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        environment = checkout.environment(library, folder)
        versions = {RPCFW: checkout.version(environment).removeprefix("rpcfw ")}
        sampler = Sampler(stack, folder, environment)
        bar = stack.enter_context(Bar())
        bar.plan(sum(estimates_s))
        for turn, estimate_s in zip(turns, estimates_s, strict=True):
            bar.show(f"round {len(samples[turn]) + 1} of {rounds}, {turn.case.title}")
            try:
                sample = sampler.sample(turn, seconds)
                cpu_us(sample, "server")  # raises if the time could not be measured
            except SubjectFailed as error:
                raise SubjectFailed(f"{turn.module}, {turn.case.key}: {error}") from error
            samples[turn].append(Round.of(sample))
            bar.advance(estimate_s)
    series = {row: _series(row, samples) for row in rows}
    return Measurement(series, versions | sampler.versions)


def _estimates_s(turns: Sequence[Turn], seconds: float) -> Iterator[float]:
    """Yield the expected duration of each turn, for the progress bar."""
    started = set()
    for turn in turns:
        if turn.case.work is Work.STARTUP or turn.module not in started:
            yield seconds + _NEW_PROCESSES_S
        else:
            yield seconds
        started.add(turn.module)


def _turns(row: Row) -> tuple[Turn, Turn]:
    """Return rpcfw's turn and the peer's."""
    return Turn(row.pairing.ours, row.case), Turn(row.pairing.theirs, row.peer_case)


def _series(row: Row, samples: Mapping[Turn, list[Round]]) -> Series:
    pairing = row.pairing
    ours, theirs = _turns(row)
    rounds = {RPCFW: samples[ours], pairing.peer: samples[theirs]}
    return Series(pairing.title, row.title, rounds, at_most=pairing.at_most)
