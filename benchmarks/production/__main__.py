"""Compare production calls per second in rpcfw, grpc.aio and FastAPI.

    python -m benchmarks.production [--rounds 9] [--seconds 1.0] [--baseline CHECKOUT]

The subjects alternate, and ratios are computed within a round. The exit status is 1 if the target is missed, and 2 if a
subject fails.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from benchmarks import machine
from benchmarks.catalog import Entry, Kind
from benchmarks.cpu_time import cpu_us
from benchmarks.processes import ROOT, RunningSubject, SubjectFailed
from benchmarks.subject import Sample, Task, Workload
from benchmarks.tables import Table, number, times

IN_FLIGHT = 64
OURS = "rpcfw"
PEERS = {"grpc.aio": "production.on_grpc_aio", "FastAPI": "production.on_fastapi"}
TARGETS = {"grpc.aio": 20}
"""The minimum ratio of rpcfw's rate to that of another subject."""
_NOTE = (
    "Each subject's three servers share one process and core. Every subject caches verified tokens, and checks their "
    "expiry on each call. {cpu}, {cores} cores, {python}"
)


def measure(rounds: int, seconds: float, baseline: Path | None = None) -> dict[str, list[Sample]]:
    """Return each subject's sample of each round. Raises SubjectFailed."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        entries = [Entry("production.on_rpcfw", Kind.OURS, OURS)]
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
        samples: dict[str, list[Sample]] = {name: [] for name in subjects}
        for index in range(rounds):
            for name in reversed(samples) if index % 2 else samples:
                sample = subjects[name].measure(Task(Workload.GET_ORDER, IN_FLIGHT, seconds))
                if not sample.count:
                    raise SubjectFailed(f"{name} completed no calls; increase --seconds")
                samples[name].append(sample)
    return samples


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit status."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--seconds", type=float, default=1.0, help="the duration of each sample")
    parser.add_argument("--baseline", type=Path, metavar="CHECKOUT", help="also measure this built checkout")
    chosen = parser.parse_args(arguments)
    if chosen.rounds < 1 or chosen.seconds <= 0:
        parser.error("--rounds and --seconds must be positive")
    if chosen.baseline is not None and not (chosen.baseline / "rpcfw/__init__.py").is_file():
        parser.error(f"--baseline must be a checkout of rpcfw, got {chosen.baseline}")
    try:
        samples = measure(chosen.rounds, chosen.seconds, chosen.baseline)
    except SubjectFailed as error:
        print(f"error: production call: {error}", file=sys.stderr)
        return 2
    rates = {name: [each.count / each.elapsed_s for each in found] for name, found in samples.items()}
    rows, is_met = [], True
    for name, found in samples.items():
        client, server = (median(cpu_us(each, side) for each in found) for side in ("client", "server"))
        ratios = [ours / theirs for ours, theirs in zip(rates[OURS], rates[name], strict=True)]
        ratio, spread, verdict = median(ratios), f"{times(min(ratios))} to {times(max(ratios))}", ""
        if target := TARGETS.get(name):
            verdict = f"{target}x, {'met' if ratio >= target else 'missed'}"
            is_met &= ratio >= target
        comparison = ["", "", ""] if name == OURS else [times(ratio), spread, verdict]
        rows.append([name, *map(number, (median(rates[name]), client, server)), *comparison])
    header = ["subject", "calls/s", "client CPU, us", "server CPU, us", "rpcfw's rate", "range", "target"]
    note = _NOTE.format_map(machine.described())
    print(Table(f"The production call, {IN_FLIGHT} in flight", header, rows, note=note).text())
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())
