"""The comparison of the bursts. Virtual time is deterministic, so each seed runs once, on both sides in parallel."""

import sys
from dataclasses import dataclass
from typing import Self

from benchmarks.regressions.bursts.outcome import Outcome, losing_methods, slower_methods
from benchmarks.regressions.progress import Progress
from benchmarks.regressions.workers import Side, Worker, start_workers

_ESTIMATED_SEED_S = 0.15


@dataclass
class BurstResult:
    """Both outcomes of a seed, and the names of the methods that lose more calls or are slower."""

    old: Outcome
    new: Outcome
    losing: list[str]
    slower: list[str]

    @classmethod
    def from_outcomes(cls, old: Outcome, new: Outcome) -> Self:
        return cls(old, new, losing_methods(old, new), slower_methods(old, new))

    @property
    def fails_more_ordinary_calls(self) -> bool:
        return self.new.ordinary_failures > self.old.ordinary_failures

    @property
    def resends_more_calls(self) -> bool:
        return self.new.resent > self.old.resent

    def __str__(self) -> str:
        changes = [
            f"{name} lost {self.old.lost(name)} -> {self.new.lost(name)} of {self.new.sent[name]}"
            for name in self.losing
        ]
        changes += [
            f"{name} took {self.old.finished_s[name]:.1f} -> {self.new.finished_s[name]:.1f} s"
            for name in self.slower
        ]
        if self.fails_more_ordinary_calls:
            changes.append(
                f"ordinary calls failed {self.old.ordinary_failures} -> {self.new.ordinary_failures} times"
            )
        if self.resends_more_calls:
            changes.append(f"one-way calls found no room {self.old.resent} -> {self.new.resent} times")
        verdict = "loses more calls" if self.losing else "is slower"
        return f"seed {self.old.seed} {verdict}: {', '.join(changes)}"


def compare_bursts(old: Side, new: Side, seeds: range, *, verbose: bool = False) -> list[BurstResult]:
    """Compare the seeds. Print those that lose more calls, those that are slower, and a summary."""
    results: list[BurstResult] = []
    try:
        with (
            start_workers("bursts", old, new) as workers,
            Progress(len(seeds), _ESTIMATED_SEED_S) as progress,
        ):
            for worker in workers:
                worker.send({"first": seeds.start, "stop": seeds.stop})
            for seed in seeds:
                progress.show(f"running burst seed {seed}")
                outcomes = [_receive(worker, seed, verbose=verbose) for worker in workers]
                results.append(BurstResult.from_outcomes(*outcomes))
                progress.advance()
    finally:  # an interrupted run also shows its findings
        losing = [result for result in results if result.losing]
        only_slower = [
            result
            for result in results
            if (result.slower or result.fails_more_ordinary_calls or result.resends_more_calls)
            and not result.losing
        ]
        for result in [*losing, *only_slower]:
            print(result)
    gaining = [result for result in results if losing_methods(result.new, result.old)]
    slower = [result for result in results if result.slower]
    print(
        f"Bursts: {len(losing)} of {len(results)} lose more calls, {len(gaining)} lose fewer, "
        f"and {len(slower)} are slower ({progress.elapsed_s:.0f} s)",
        flush=True,
    )
    return results


def _receive(worker: Worker, seed: int, *, verbose: bool) -> Outcome:
    answer = worker.receive(f"the burst seed {seed}")
    outcome = Outcome(**answer["outcome"])
    if verbose:
        print(f"  seed {seed}, {worker.side.name}: {outcome}\n    {answer['workload']}", file=sys.stderr)
    return outcome
