"""Compare calls on a reference and callbacks per second in rpcfw, Pyro5 and RPyC.

    python -m benchmarks.references [--rounds 7] [--seconds 1.0]

The libraries alternate, and ratios are computed within a round. The exit status is 1 if the target is missed, and 2 if
a subject fails.
"""

import argparse
import contextlib
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from benchmarks import machine
from benchmarks.catalog import Entry, Kind
from benchmarks.processes import RunningSubject, SubjectFailed
from benchmarks.subject import Task, Workload
from benchmarks.tables import Table, rate, times

IN_FLIGHT = 64
TARGET = 5
"""The minimum ratio of rpcfw's rate to that of each other library."""
OURS, PEERS = "rpcfw", ("Pyro5", "RPyC")


def measure(direction: str, rounds: int, seconds: float) -> dict[str, list[float]]:
    """Return each library's "calls" or "callbacks" per second in each round. Raises SubjectFailed."""
    rates: dict[str, list[float]] = {name: [] for name in (OURS, *PEERS)}
    with contextlib.ExitStack() as stack:
        folder, subjects = Path(stack.enter_context(tempfile.TemporaryDirectory())), {}
        for name in rates:
            module = f"references.on_{name.lower()}:{direction}"
            entry = Entry(module, Kind.OURS if name == OURS else Kind.PEER, module)
            subjects[name] = stack.enter_context(RunningSubject(entry, folder))
            subjects[name].described()
        for index in range(rounds):
            for name in reversed(rates) if index % 2 else rates:
                sample = subjects[name].measure(Task(Workload.ECHO, IN_FLIGHT, seconds))
                if not sample.count:
                    raise SubjectFailed(f"{name} completed no calls; increase --seconds")
                rates[name].append(sample.count / sample.elapsed_s)
    return rates


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit status."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=1.0, help="the duration of each sample")
    chosen = parser.parse_args(arguments)
    if chosen.rounds < 1 or chosen.seconds <= 0:
        parser.error("--rounds and --seconds must be positive")
    rows, is_met = [], True
    for direction in ("calls", "callbacks"):
        try:
            rates = measure(direction, chosen.rounds, chosen.seconds)
        except SubjectFailed as error:
            print(f"error: {direction}: {error}", file=sys.stderr)
            return 2
        for peer in PEERS:
            ratios = [ours / theirs for ours, theirs in zip(rates[OURS], rates[peer], strict=True)]
            ratio, spread = median(ratios), f"{times(min(ratios))} to {times(max(ratios))}"
            verdict = f"{TARGET}x, {'met' if ratio >= TARGET else 'missed'}"
            rows.append([direction, peer, rate(median(rates[OURS])), times(ratio), spread, verdict])
            is_met &= ratio >= TARGET
    title = f"Calls on a reference and callbacks per second, {IN_FLIGHT} in flight"
    header = ["direction", "other library", "rpcfw", "rpcfw is faster by", "range", "target"]
    note = "{cpu}, {cores} cores, {python}".format_map(machine.described())
    print(Table(title, header, rows, note=note).text())
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())
