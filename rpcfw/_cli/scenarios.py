"""`rpcfw sim run`: runs a scenario with many seeds and prints a summary, or replays one seed with its timeline."""

import dataclasses
import os
import shlex
import time
from collections.abc import Callable
from pathlib import Path

from rpcfw._cli.output import CommandError, Exit, as_usage_error, put, put_text, say, to_json
from rpcfw._cli.progress import ProgressLine
from rpcfw.testing._scenario import ScenarioError, SeedOutcome, find, play
from rpcfw.testing.seeds import LIMIT_S, Sweep
from rpcfw.testing.timeline import FAILURE_LINES, as_html, as_text

LISTED = 50
"""Maximum number of failing seeds to print. JSON output includes all of them."""
_PROGRESS_INTERVAL_S = 0.1


def play_many(
    target: str, seeds: range, *, jobs: int | None, as_json: bool, limit_s: float | None = None
) -> None:
    """Run a simulation once per random seed and print a summary. Exits with `Exit.FAILED` if any run fails.

    A run also fails if it takes longer than `limit_s` seconds of wall-clock time.
    """
    began_s = time.monotonic()
    sweep = Sweep(
        target, seeds, jobs=jobs or min(os.cpu_count() or 1, len(seeds)), limit_s=limit_s or LIMIT_S
    )
    failures: list[tuple[int, str]] = []
    events, virtual_s = 0, 0.0
    progress = _Progress(len(seeds), began_s)
    try:
        for outcome in sweep:
            events += outcome.events
            virtual_s += outcome.virtual_s
            if outcome.error is not None:
                failures.append((outcome.seed, outcome.first_line))
            progress.played(outcome)
    except ScenarioError as error:
        raise CommandError(str(error), Exit.USAGE) from error
    except KeyboardInterrupt:
        progress.clear()
        playing = ", ".join(map(str, sweep.playing))
        say(f"interrupted after {progress.done:,} seeds and {len(failures):,} violations, in seeds {playing}")
        raise
    progress.clear()
    took_s = time.monotonic() - began_s
    failures.sort()
    if as_json:
        data = [{"seed": seed, "error": line, "replay": _replay(target, seed)} for seed, line in failures]
        summary = {"target": target, "first": seeds.start, "seeds": len(seeds), "violations": len(failures)}
        summary |= {"events": events, "virtual_s": virtual_s, "real_s": round(took_s, 3), "failures": data}
        put(to_json(summary))
    else:
        _print_failures(target, failures)
        # a scenario without hosts has no events
        played = f"{_simulated(events, virtual_s)}; " if events else ""
        put(f"{played}it took {_duration(took_s)}")
        put(f"seeds {len(seeds)}, violations {len(failures)}")
    if failures:
        raise SystemExit(Exit.FAILED)


def replay(target: str, seed: int, *, whole: bool, page: Path | None, as_json: bool) -> None:
    """Run a scenario with one seed in this process and print the result. Exits with `Exit.FAILED` if the run fails."""
    with as_usage_error(ScenarioError):
        scenario = find(target)
    played = play(scenario, seed)
    outcome, trace = played.outcome(), played.simulation.trace
    if page is not None:
        page.write_text(as_html(trace, title=f"{target}, seed {seed}"), encoding="utf-8")
        say(f"wrote {page}")
    lines = None if whole else FAILURE_LINES
    if as_json:
        data = dataclasses.asdict(outcome) | {"faults": played.simulation.faults()}
        put(to_json(data | {"timeline": as_text(trace).splitlines()} if whole else data))
    else:
        if whole or outcome.error is not None:
            put_text(as_text(trace, last=lines))
        if outcome.error is not None:
            faults = played.simulation.faults()
            if faults:
                put_text(f"faults:\n{faults}\n")
            if not whole and trace.recorded > FAILURE_LINES:
                say("--trace prints the timeline from its beginning, --html FILE writes it as a web page")
            put_text(f"{outcome.error}\n")
        if outcome.events:
            simulated = _simulated(outcome.events, outcome.virtual_s)
            put(f"seed {seed}: {simulated}, digest {outcome.digest}")
        put(f"seed {seed}: {outcome.first_line or 'passed'}")
    if outcome.error is not None:
        raise SystemExit(Exit.FAILED)


def _print_failures(target: str, failures: list[tuple[int, str]]) -> None:
    for seed, line in failures[:LISTED]:
        put(f"seed {seed}: {line}", f"    {_replay(target, seed)}")
    if len(failures) > LISTED:
        put(f"and {len(failures) - LISTED:,} more; --json lists them all")


def _replay(target: str, seed: int) -> str:
    return f"rpcfw sim run {shlex.quote(target)} --seed {seed}"


def _simulated(events: int, virtual_s: float) -> str:
    return f"{events:,} events in {_duration(virtual_s)} of virtual time"


def _duration(seconds: float) -> str:
    for unit, size_s in (("days", 86_400.0), ("hours", 3_600.0), ("minutes", 60.0)):
        if seconds >= 2 * size_s:
            return f"{seconds / size_s:.1f} {unit}"
    return f"{seconds:.1f} s"


class _Progress:
    """Displays progress while a scenario runs with many seeds."""

    def __init__(self, total: int, began_s: float, clock: Callable[[], float] = time.monotonic) -> None:
        self.done = 0
        self._failed = 0
        self._total = total
        self._began_s = began_s
        self._clock = clock
        self._line = ProgressLine(_PROGRESS_INTERVAL_S, began_s, clock)

    def played(self, outcome: SeedOutcome) -> None:
        self.done += 1
        if outcome.error is not None:
            self._failed += 1
        if self._line.due():
            left_s = (self._clock() - self._began_s) / self.done * (self._total - self.done)
            seeds = f"{self.done:,} of {self._total:,} seeds"
            self._line.show(f"{seeds}, violations {self._failed:,}, {_duration(left_s)} left")

    def clear(self) -> None:
        """Erase the progress line. Call this before printing other output."""
        self._line.clear()
