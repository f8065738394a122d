"""Runs a scenario with many seeds in other processes, and checks that the seed alone determines a run.

Each process runs one seed after the other. When it dies, that is the outcome of the seed, and it is replaced. A single
run is in `scenario`. Swarms of seeds are FoundationDB's way to test (Zhou et al., 2021, 4).
"""

from __future__ import annotations

import contextlib
import dataclasses
import faulthandler
import gc
import itertools
import json
import math
import multiprocessing
import os
import signal
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from multiprocessing.connection import Connection, wait
from pathlib import Path
from types import ModuleType
from typing import Any

from rpcfw.testing._loop.virtual import steady_garbage
from rpcfw.testing._scenario import ScenarioError, SeedOutcome, find, play

__all__ = ["Different", "Sweep", "check_same"]

SEEDS_PER_PROCESS = 500
"""Runs after which a process is replaced, which limits the memory that user code accumulates."""
LIMIT_S = 300.0
"""Real seconds after which a run counts as hung. The slowest useful ones take about ten."""
_LATE_S = 0.01
_HASH_SEEDS = ("1", "271828")
"""Two values of PYTHONHASHSEED under which sets of strings iterate differently."""


class Different(AssertionError):
    """Two runs of one seed were not equal. The message has the first difference."""


class Sweep:
    """The outcomes of a scenario with many seeds, as they come. Iterate over it once.

    Leaving the iteration early ends the processes. Output of scenarios is dropped: replay a seed to see it.

    Args:
        target: ``module:function`` or ``file.py:function``.
        seeds: in the order in which they begin; outcomes come in the order in which they end.
        jobs: number of processes.
        limit_s: real seconds after which a run is killed and counts as failed; None for no limit.

    Raises:
        ScenarioError: during the iteration, if the target names no scenario.
    """

    def __init__(
        self, target: str, seeds: Iterable[int], *, jobs: int = 1, limit_s: float | None = LIMIT_S
    ) -> None:
        if jobs < 1:
            raise ValueError(f"jobs={jobs} runs nothing: give at least 1")
        if limit_s is not None and not limit_s > 0:
            raise ValueError(f"limit_s={limit_s!r} must be above 0, or None for no limit")
        self.target = target
        self.jobs = jobs
        self.limit_s = math.inf if limit_s is None else limit_s
        self._seeds = iter(seeds)
        self._players: dict[Connection, _Player] = {}

    @property
    def playing(self) -> list[int]:
        """The seeds that are running now."""
        return sorted(player.seed for player in self._players.values())

    def __iter__(self) -> Iterator[SeedOutcome]:
        try:
            while self._fill():
                for connection in wait(list(self._players), self._patience_s()):
                    assert isinstance(connection, Connection)
                    player = self._players[connection]
                    outcome = player.take()
                    if outcome is None:
                        continue
                    following = next(self._seeds, None) if player.is_fit else None
                    if following is None:
                        self._players.pop(connection).end()
                    else:
                        player.begin(following)
                    yield outcome
                for player in [player for player in self._players.values() if player.took_s() > self.limit_s]:
                    self._players.pop(player.connection).end()
                    yield SeedOutcome(player.seed, f"it had not ended after {self.limit_s:g} s", "", 0, 0.0)
        finally:
            for player in self._players.values():
                player.end()

    def _patience_s(self) -> float | None:
        """How long to wait for an outcome until the first run reaches its limit."""
        if self.limit_s == math.inf:
            return None
        longest_s = max(player.took_s() for player in self._players.values())
        return max(0.0, self.limit_s - longest_s) + _LATE_S

    def _fill(self) -> bool:
        """Start processes as needed. False if none runs."""
        while len(self._players) < self.jobs and (seed := next(self._seeds, None)) is not None:
            player = _Player(self.target)
            player.begin(seed)
            self._players[player.connection] = player
        return bool(self._players)


def check_same(target: str, *seeds: int) -> list[SeedOutcome]:
    """Run each seed twice, in two processes that hash strings differently and run the seeds in opposite orders.

    Returns:
        The outcomes by seed, including failures, which are not errors here.

    Raises:
        Different: the traces of a seed differ. The message shows the first difference.
        ScenarioError: the target names no scenario.
    """
    one, other = _play_twice(target, seeds)
    for seed in seeds:
        if one[seed].digest != other[seed].digest:
            raise Different(
                f"seed {seed} of {target} gave two different runs, digests {one[seed].digest[:16]} and "
                f"{other[seed].digest[:16]}. {_difference(target, seed)}"
            )
    return [one[seed] for seed in seeds]


def _play_twice(
    target: str, seeds: Sequence[int], traces: str | None = None
) -> tuple[dict[int, SeedOutcome], dict[int, SeedOutcome]]:
    """The outcomes in one process and in the other."""
    with contextlib.ExitStack() as ends:
        players = [_Player(target, hash_seed, traces and traces + hash_seed) for hash_seed in _HASH_SEEDS]
        for player in players:
            ends.callback(player.end)
        outcomes: tuple[dict[int, SeedOutcome], dict[int, SeedOutcome]] = ({}, {})
        for pair in zip(seeds, reversed(seeds), strict=True):
            for player, seed in zip(players, pair, strict=True):
                player.begin(seed)
            for player, seed, its in zip(players, pair, outcomes, strict=True):
                outcome = its[seed] = player.outcome()
                if not outcome.digest:
                    raise Different(f"seed {seed} of {target} leaves nothing to compare: {outcome.error}")
        return outcomes


def _difference(target: str, seed: int) -> str:
    """The first difference between two runs of a seed, found by running it twice more."""
    with tempfile.TemporaryDirectory(prefix="rpcfw-sim-") as folder:
        one, other = _play_twice(target, [seed], f"{folder}/")
        if one[seed].digest == other[seed].digest:
            return "Alone it gives the same run twice: state that one run leaves in the process changes the next."
        first, second = (
            Path(folder, hash_seed).read_text(encoding="utf-8").splitlines() for hash_seed in _HASH_SEEDS
        )
    lines = next((pair for pair in itertools.zip_longest(first, second) if pair[0] != pair[1]), None)
    where = "\n".join(f"  {line or '(no more events)'}" for line in lines or ["(among events not kept)"])
    return f"The first difference:\n{where}\nLook for sets of strings, the wall clock and unseeded random numbers."


class _Player:
    """A process that runs seeds, as seen by the parent."""

    def __init__(self, target: str, hash_seed: str | None = None, trace: str | None = None) -> None:
        """With `trace`, the lines of the traces are written to that file."""
        context = multiprocessing.get_context("spawn")
        self.connection, theirs = context.Pipe()
        self._target = target
        self._process = context.Process(
            target=_serve, args=(theirs, target, trace), name=f"rpcfw sim {target}", daemon=True
        )
        with _starting(hash_seed):
            self._process.start()
        theirs.close()
        self._ready = False
        self._played = 0
        self._began_s = 0.0
        self.seed = -1

    @property
    def is_fit(self) -> bool:
        """Whether it can run another seed."""
        return self._process.is_alive() and self._played < SEEDS_PER_PROCESS

    def begin(self, seed: int) -> None:
        """Let it run a seed. It may still be starting."""
        self.seed = seed
        self._began_s = time.monotonic()
        with contextlib.suppress(BrokenPipeError):  # `take` reports its death
            self.connection.send_bytes(json.dumps(seed).encode())

    def took_s(self) -> float:
        """Real seconds since it got its seed."""
        return time.monotonic() - self._began_s

    def take(self) -> SeedOutcome | None:
        """Read a message: an outcome, or None if it has only become ready."""
        try:
            told: dict[str, Any] = json.loads(self.connection.recv_bytes())
        except (EOFError, ConnectionResetError):
            return self._died()
        if "refused" in told:
            raise ScenarioError(told["refused"])
        if "ready" in told:
            self._ready = True
            return None
        self._played += 1
        return SeedOutcome(**told)

    def outcome(self) -> SeedOutcome:
        """Wait for the outcome of its seed."""
        while (outcome := self.take()) is None:
            pass
        return outcome

    def end(self) -> None:
        """Kill it."""
        self._process.kill()
        self._process.join()
        self.connection.close()

    def _died(self) -> SeedOutcome:
        self._process.join()
        code = self._process.exitcode or 0
        how = f"killed by {signal.Signals(-code).name}" if code < 0 else f"exit code {code}"
        if not self._ready:
            raise RuntimeError(f"a process died before it could run {self._target} ({how}); stderr says more")
        return SeedOutcome(self.seed, f"its process died: {how}", "", 0, 0.0)


@contextlib.contextmanager
def _starting(hash_seed: str | None) -> Iterator[None]:
    """A context for starting processes, with a PYTHONHASHSEED if given, and without the parent's script.

    A spawned process imports the parent's main script, which would begin again if it has no guard. It is not needed.
    """
    script, before = sys.modules["__main__"], os.environ.get("PYTHONHASHSEED")
    sys.modules["__main__"] = ModuleType("__main__")
    if hash_seed is not None:
        os.environ["PYTHONHASHSEED"] = hash_seed
    try:
        yield
    finally:
        sys.modules["__main__"] = script
        if hash_seed is not None:
            del os.environ["PYTHONHASHSEED"]
            if before is not None:
                os.environ["PYTHONHASHSEED"] = before


def _serve(connection: Connection, target: str, trace: str | None) -> None:
    """The main function of the process: run seeds until the parent closes the pipe."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches the parent, which kills this process
    try:
        scenario = find(target)
    except ScenarioError as error:
        connection.send_bytes(json.dumps({"refused": str(error)}).encode())
        return
    _be_silent()
    gc.collect()
    gc.freeze()  # modules that are loaded already are excluded from garbage collection
    connection.send_bytes(json.dumps({"ready": True}).encode())
    with contextlib.suppress(EOFError, BrokenPipeError), steady_garbage():
        while True:
            seed: int = json.loads(connection.recv_bytes())
            played = play(scenario, seed)
            if trace is not None:
                Path(trace).write_text("\n".join(played.simulation.trace.lines), encoding="utf-8")
            outcome = played.outcome()
            del played
            gc.collect()
            connection.send_bytes(json.dumps(dataclasses.asdict(outcome)).encode())


def _be_silent() -> None:
    """Drop the output and logs of all runs, but not that of a crash of the interpreter."""
    faulthandler.enable(os.dup(2))
    nowhere = os.open(os.devnull, os.O_WRONLY)
    sys.stdout.flush()
    sys.stderr.flush()
    os.dup2(nowhere, 1)
    os.dup2(nowhere, 2)
