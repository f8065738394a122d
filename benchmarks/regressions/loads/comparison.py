"""The comparison of the loads. One that looks worse runs again on both sides, until the verdict is clear."""

import sys
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from statistics import median

from benchmarks.regressions.loads.grid import Load
from benchmarks.regressions.loads.verdict import Samples, Verdict, judge
from benchmarks.regressions.progress import Progress
from benchmarks.regressions.workers import Side, Worker, start_workers

_MAX_ROUNDS = 12
_MAX_HEAVY_ROUNDS = 3
"""Heavy loads take long, so they show only gross differences."""
_ESTIMATED_LOAD_S = 2.0
# Otherwise the heap's layout decides whether glibc keeps returning memory, which changes CPU time by up to 80%.
_ALLOCATOR_SETTINGS = {"MALLOC_MMAP_THRESHOLD_": str(32 << 20), "MALLOC_TRIM_THRESHOLD_": str(256 << 20)}

Measure = Callable[[Load], dict[str, float]]


@dataclass
class LoadResult:
    """All samples of a load, the measures that are worse, and those that still look worse after the last round."""

    load: str
    samples: dict[str, Samples]
    worse: list[str]
    unclear: list[str]

    def __str__(self) -> str:
        changes = []
        for name in self.worse or self.unclear:
            samples = self.samples[name]
            changes.append(f"{name} {median(samples.old):.0f} -> {median(samples.new):.0f}")
        remark = "" if self.worse else " (may be noise)"
        return f"{self.load}: {', '.join(changes)}{remark}"


def compare_load(load: Load, measure_old: Measure, measure_new: Measure) -> LoadResult:
    """Run a load on both sides until a measure is worse, none looks worse, or the rounds are used up."""
    samples: dict[str, Samples] = defaultdict(Samples)
    worse: list[str] = []
    unclear: list[str] = []
    rounds = _MAX_HEAVY_ROUNDS if load.is_heavy else _MAX_ROUNDS
    for number in range(rounds):
        if number % 2 == 0:  # neither side always runs first
            old = measure_old(load)
            new = measure_new(load)
        else:
            new = measure_new(load)
            old = measure_old(load)
        for name in old:
            samples[name].old.append(old[name])
            samples[name].new.append(new[name])
        verdicts = {name: judge(name, each) for name, each in samples.items()}
        worse = [name for name, verdict in verdicts.items() if verdict is Verdict.WORSE]
        unclear = [name for name, verdict in verdicts.items() if verdict is Verdict.UNCLEAR]
        if worse or not unclear:
            break
    return LoadResult(str(load), dict(samples), worse, unclear)


def compare_loads(old: Side, new: Side, loads: list[Load], *, verbose: bool = False) -> list[LoadResult]:
    """Compare the loads one at a time. Print those that are worse, and a summary."""
    results: list[LoadResult] = []
    worse: list[LoadResult] = []
    try:
        with (
            start_workers("loads", old, new, _ALLOCATOR_SETTINGS) as workers,
            Progress(len(loads), _ESTIMATED_LOAD_S) as progress,
        ):
            measure_old, measure_new = (_measurer(worker, verbose=verbose) for worker in workers)
            for load in loads:
                progress.show(f"{len(worse)} worse, running {load}")
                result = compare_load(load, measure_old, measure_new)
                results.append(result)
                if result.worse:
                    worse.append(result)
                progress.advance()
    finally:  # an interrupted run also shows its findings
        only_unclear = [result for result in results if result.unclear and not result.worse]
        for result in [*worse, *only_unclear]:
            print(result)
    print(f"Loads: {len(worse)} of {len(results)} are worse ({progress.elapsed_s:.0f} s)", flush=True)
    return results


def _measurer(worker: Worker, *, verbose: bool) -> Measure:
    def measure(load: Load) -> dict[str, float]:
        worker.send({"load": str(load)})
        answer = worker.receive(f"the load '{load}'")
        measures: dict[str, float] = answer["measures"]
        if verbose:
            values = ", ".join(f"{name} {value:.0f}" for name, value in measures.items())
            print(f"  {load}, {worker.side.name}: {values} {answer['error']}".rstrip(), file=sys.stderr)
        return measures

    return measure
