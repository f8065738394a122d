"""Runs a scenario with many seeds in worker processes, and checks that runs are deterministic.

Each worker runs one seed at a time. If a worker dies, its seed fails and the worker is replaced. `_scenario` performs a
single run. The approach comes from FoundationDB (Zhou et al., 2021, section 4).
"""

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
from typing import Any, cast

from rpcfw.testing._loop.virtual import steady_garbage
from rpcfw.testing._scenario import ScenarioError, SeedOutcome, find, play

__all__ = ["Different", "Sweep", "check_same"]

SEEDS_PER_PROCESS = 500
"""The number of runs after which a worker process is replaced, to limit the effect of memory leaks."""
LIMIT_S = 300.0
"""The default wall-clock timeout for one simulation, in seconds. Slow scenarios take about 10 seconds."""
_LATE_S = 0.01
"""Added to a wait, so that the time limit has passed when it ends."""
_STARTUP_S = 60.0
"""The extra time that a new worker process has to start and import the scenario."""
_HASH_SEEDS = ("1", "271828")
"""Two PYTHONHASHSEED values that produce different iteration orders for sets of strings."""


class Different(AssertionError):
    """Raised when two runs with the same seed differ. The message shows the first difference."""


class Sweep:
    """Runs a scenario with many seeds in worker processes. Iterate over it once to get the outcomes.

    If you stop iterating early, the workers are killed. The scenario's output is discarded; replay a seed to see it.

    Args:
        target: the scenario, as `module:function` or `file.py:function`.
        seeds: the seeds to run. They start in this order, and outcomes are yielded as they finish.
        jobs: the number of worker processes.
        limit_s: the real time in seconds after which a run is killed and fails, or None for no limit. It does not
            include the startup of a worker process.

    Raises:
        ScenarioError: during iteration, if the target is not a valid scenario.

    Example:
        ```python
        for outcome in Sweep("scenarios:failover", range(1000), jobs=4):
            if outcome.error:
                print(outcome.seed, outcome.first_line)
        ```
    """

    def __init__(
        self, target: str, seeds: Iterable[int], *, jobs: int = 1, limit_s: float | None = LIMIT_S
    ) -> None:
        if jobs < 1:
            raise ValueError(f"jobs must be at least 1, got {jobs}")
        # `not limit_s > 0` also rejects NaN.
        if limit_s is not None and not limit_s > 0:
            raise ValueError(f"limit_s must be a positive number or None, got {limit_s!r}")
        self.target = target
        self.jobs = jobs
        self.limit_s = math.inf if limit_s is None else limit_s
        self._seeds = iter(seeds)
        self._workers: dict[Connection, _Worker] = {}

    @property
    def playing(self) -> list[int]:
        """The seeds of the simulations that are currently running."""
        return sorted(worker.seed for worker in self._workers.values())

    def __iter__(self) -> Iterator[SeedOutcome]:
        try:
            while self._start_workers():
                for connection in cast("list[Connection]", wait(list(self._workers), self._next_timeout_s())):
                    worker = self._workers[connection]
                    outcome = worker.take()
                    if outcome is None:
                        continue
                    next_seed = next(self._seeds, None) if worker.is_reusable else None
                    if next_seed is None:
                        self._workers.pop(connection).end()
                    else:
                        worker.begin(next_seed)
                    yield outcome
                for worker in [worker for worker in self._workers.values() if worker.took_s() > self.limit_s]:
                    self._workers.pop(worker.connection).end()
                    yield SeedOutcome(
                        worker.seed, f"timed out after {self.limit_s:g} s", digest="", events=0, virtual_s=0.0
                    )
        finally:
            for worker in self._workers.values():
                worker.end()

    def _next_timeout_s(self) -> float | None:
        """Return the number of seconds until the next running simulation times out, or None if there is no limit."""
        if self.limit_s == math.inf:
            return None
        longest_s = max(worker.took_s() for worker in self._workers.values())
        return max(0.0, self.limit_s - longest_s) + _LATE_S

    def _start_workers(self) -> bool:
        """Start worker processes for the remaining seeds, and return whether any worker is busy."""
        while len(self._workers) < self.jobs and (seed := next(self._seeds, None)) is not None:
            worker = _Worker(self.target)
            worker.begin(seed)
            self._workers[worker.connection] = worker
        return bool(self._workers)


def check_same(target: str, *seeds: int) -> list[SeedOutcome]:
    """Check that a scenario is deterministic by running each seed twice.

    The two runs use separate processes with different values of PYTHONHASHSEED. The second process runs the seeds in
    reverse order.

    Returns:
        The outcome of each seed. A failing scenario is reported in its outcome and does not raise.

    Raises:
        Different: if the two traces of a seed differ. The message shows the first difference.
        ScenarioError: if the target is not a valid scenario.
    """
    one, other = _play_twice(target, seeds)
    for seed in seeds:
        if one[seed].digest != other[seed].digest:
            raise Different(
                f"{target} is not deterministic: two runs with seed {seed} produced different traces (digests "
                f"{one[seed].digest[:16]} and {other[seed].digest[:16]}). {_difference(target, seed)}"
            )
    return [one[seed] for seed in seeds]


def _play_twice(
    target: str, seeds: Sequence[int], traces: str | None = None
) -> tuple[dict[int, SeedOutcome], dict[int, SeedOutcome]]:
    """Run the scenario with each seed in two separate processes, and return both sets of outcomes."""
    with contextlib.ExitStack() as ends:
        # `traces` is a path prefix. Each worker writes to a file named after its hash seed, which `_difference` reads.
        workers = [_Worker(target, hash_seed, traces and traces + hash_seed) for hash_seed in _HASH_SEEDS]
        for worker in workers:
            ends.callback(worker.end)
        outcomes: tuple[dict[int, SeedOutcome], dict[int, SeedOutcome]] = ({}, {})
        # In reverse order, each seed follows different runs, which exposes state that leaks from one run to the next.
        for pair in zip(seeds, reversed(seeds), strict=True):
            for worker, seed in zip(workers, pair, strict=True):
                worker.begin(seed)
            for worker, seed, by_seed in zip(workers, pair, outcomes, strict=True):
                outcome = by_seed[seed] = worker.outcome()
                if not outcome.digest:  # such as when the worker has died
                    raise Different(
                        f"cannot compare runs of {target}: seed {seed} produced no trace: {outcome.error}"
                    )
        return outcomes


def _difference(target: str, seed: int) -> str:
    """Run a scenario twice with the same seed, and describe the first difference between the two event traces."""
    with tempfile.TemporaryDirectory(prefix="rpcfw-sim-") as folder:
        one, other = _play_twice(target, [seed], f"{folder}/")
        if one[seed].digest == other[seed].digest:
            return "The runs match when this seed is run alone, so state must be leaking between runs."
        first, second = (
            Path(folder, hash_seed).read_text(encoding="utf-8").splitlines() for hash_seed in _HASH_SEEDS
        )
    lines = next((pair for pair in itertools.zip_longest(first, second) if pair[0] != pair[1]), None)
    where = "\n".join(
        f"  {line or '(no more events)'}" for line in lines or ["(in an event that is no longer in memory)"]
    )
    return (
        f"The first difference:\n{where}\nCommon causes are iterating over a set of strings, "
        "reading the system clock and using unseeded random numbers."
    )


class _Worker:
    """Controls a worker process that runs simulations. This object lives in the parent process."""

    def __init__(self, target: str, hash_seed: str | None = None, trace: str | None = None) -> None:
        """Start the worker. If `trace` is set, the worker writes each run's trace to that file."""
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
        # A placeholder until `begin` is called.
        self.seed = -1

    @property
    def is_reusable(self) -> bool:
        """Whether the worker process can be reused for another simulation."""
        return self._process.is_alive() and self._played < SEEDS_PER_PROCESS

    def begin(self, seed: int) -> None:
        """Ask the worker process to run the scenario with the given seed.

        If the process is still starting, it runs the scenario as soon as it is ready.
        """
        self.seed = seed
        self._began_s = time.monotonic() + (0.0 if self._ready else _STARTUP_S)
        with contextlib.suppress(BrokenPipeError):  # `take` reports that the worker died
            self.connection.send_bytes(json.dumps(seed).encode())

    def took_s(self) -> float:
        """Return the real time in seconds since the run began. It is negative while the worker is starting."""
        return time.monotonic() - self._began_s

    def take(self) -> SeedOutcome | None:
        """Read the next message from the worker process.

        Returns the outcome of the simulation, or None if the message only reports that the worker has started.
        """
        try:
            message: dict[str, Any] = json.loads(self.connection.recv_bytes())
        except EOFError, ConnectionResetError:
            return self._died()
        if "refused" in message:
            raise ScenarioError(message["refused"])
        if "ready" in message:
            self._ready, self._began_s = True, time.monotonic()
            return None
        self._played += 1
        return SeedOutcome(**message)

    def outcome(self) -> SeedOutcome:
        """Wait for the worker process to finish its simulation, and return the outcome."""
        while (outcome := self.take()) is None:
            pass
        return outcome

    def end(self) -> None:
        """Kill the worker."""
        self._process.kill()
        self._process.join()
        self.connection.close()

    def _died(self) -> SeedOutcome:
        self._process.join()
        code = self._process.exitcode or 0
        how = f"killed by {signal.Signals(-code).name}" if code < 0 else f"exit code {code}"
        if not self._ready:
            raise RuntimeError(
                f"a worker process exited before it could run {self._target} ({how}); see stderr for details"
            )
        return SeedOutcome(self.seed, f"the worker process died: {how}", digest="", events=0, virtual_s=0.0)


@contextlib.contextmanager
def _starting(hash_seed: str | None) -> Iterator[None]:
    """Hide the `__main__` module while a worker starts, and set PYTHONHASHSEED if `hash_seed` is given."""
    # A spawned process normally imports the main script, which would run it again if it has no `__main__` guard.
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
    """Run the main loop of a worker process.

    The worker reads seeds from the pipe and runs the scenario with each seed, until the pipe is closed.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches the parent, which kills this process
    try:
        scenario = find(target)
    except ScenarioError as error:
        connection.send_bytes(json.dumps({"refused": str(error)}).encode())
        return
    _silence_output()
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
            # Free this simulation now, so that its finalizers do not run during the next one.
            del played
            gc.collect()
            connection.send_bytes(json.dumps(dataclasses.asdict(outcome)).encode())


def _silence_output() -> None:
    """Discard the output and logs of all runs, except for interpreter crash reports."""
    faulthandler.enable(os.dup(2))
    nowhere = os.open(os.devnull, os.O_WRONLY)
    sys.stdout.flush()
    sys.stderr.flush()
    os.dup2(nowhere, 1)
    os.dup2(nowhere, 2)
    if sys.platform == "win32":  # the streams of a console cannot write to anything else
        sys.stdout = sys.stderr = os.fdopen(nowhere, "w", encoding="utf-8", errors="replace")
