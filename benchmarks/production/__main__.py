"""Compare production calls per second in rpcfw, with and without tracing, grpc.aio and FastAPI.

    python -m benchmarks.production [--rounds 7] [--seconds 2.0] [--baseline CHECKOUT]

The subjects alternate. The exit status is 1 if the target is missed, and 2 if a subject fails.
"""

import argparse
import contextlib
import dataclasses
import os
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from benchmarks import machine, report
from benchmarks.catalog import Entry, Kind
from benchmarks.plan import PUBLISHED_ROUNDS
from benchmarks.processes import ROOT, RunningSubject, SubjectFailed
from benchmarks.results import PRODUCTION, RPCFW, Round, Series
from benchmarks.subject import Task, Workload

IN_FLIGHT = 64
ROUNDS, SECONDS = PUBLISHED_ROUNDS, 2.0
PEERS = {"grpc.aio": "production.on_grpc_aio", "FastAPI": "production.on_fastapi"}
TARGET = 20
"""The minimum ratio of rpcfw's rate to that of grpc.aio."""
_NOTE = (
    "Each subject's three servers share one process and core. Every subject caches verified tokens, and checks their "
    "expiry on each call. {cpu}, {cores} cores, {python}"
)


def measure(rounds: int, seconds: float, baseline: Path | None = None) -> Series:
    """Return each subject's rounds. Raises SubjectFailed."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        entries = [Entry("production.on_rpcfw", Kind.OURS, RPCFW)]
        entries.append(Entry("production.traced", Kind.OURS, "rpcfw, tracing 1% of calls"))
        if baseline is not None:  # this checkout's benchmark, with the other checkout's library
            (folder / "rpcfw").symlink_to(baseline.resolve() / "rpcfw")
            environment = {"PYTHONSAFEPATH": "1", "PYTHONPATH": f"{folder}{os.pathsep}{ROOT}"}
            entries.append(Entry("production.on_rpcfw", Kind.OURS, "baseline", environment))
        entries += [Entry(module, Kind.PEER, name) for name, module in PEERS.items()]
        subjects = {}
        for entry in entries:
            logs = Path(tempfile.mkdtemp(dir=folder))
            subjects[entry.name] = stack.enter_context(RunningSubject(entry, logs))
            subjects[entry.name].described()
        samples: dict[str, list[Round]] = {name: [] for name in subjects}
        for index in range(rounds):
            for name in reversed(samples) if index % 2 else samples:
                sample = subjects[name].measure(Task(Workload.GET_ORDER, IN_FLIGHT, seconds))
                if not sample.count:
                    raise SubjectFailed(f"{name} completed no calls; increase --seconds")
                samples[name].append(Round.of(dataclasses.replace(sample, latencies_us=[])))
    return Series(PRODUCTION, f"The production call, {IN_FLIGHT} in flight", samples)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit status."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--seconds", type=float, default=SECONDS, help="the duration of each sample")
    parser.add_argument("--baseline", type=Path, metavar="CHECKOUT", help="also measure this built checkout")
    chosen = parser.parse_args(arguments)
    if chosen.rounds < 1 or chosen.seconds <= 0:
        parser.error("--rounds and --seconds must be positive")
    if chosen.baseline is not None and not (chosen.baseline / "rpcfw/__init__.py").is_file():
        parser.error(f"--baseline must be a checkout of rpcfw, got {chosen.baseline}")
    try:
        series = measure(chosen.rounds, chosen.seconds, chosen.baseline)
    except SubjectFailed as error:
        print(f"error: production call: {error}", file=sys.stderr)
        return 2
    rates = zip(series.rates(RPCFW), series.rates("grpc.aio"), strict=True)
    is_met = median(ours / theirs for ours, theirs in rates) >= TARGET
    note = _NOTE.format_map(machine.described())
    print(dataclasses.replace(report.series_tables([series])[PRODUCTION], note=note).text())
    print(f"  Target against grpc.aio: {TARGET}x, {'met' if is_met else 'missed'}")
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())
