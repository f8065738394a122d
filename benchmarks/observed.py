"""The cost of observers: the plain call without any, with metrics, and with traces, measured alternately.

Each row has a server and a client process, each on its own core, with 64 calls in flight. Ratios are computed within a
round.

    python -m benchmarks.observed [--rounds 7] [--seconds 1.0] [NAME ...]
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import tempfile
from pathlib import Path

from benchmarks.catalog import Entry, Kind
from benchmarks.ours.observed import SUBJECTS
from benchmarks.processes import RunningSubject
from benchmarks.subject import Sample, Task, Workload
from benchmarks.tables import rate, times

IN_FLIGHT = 64


def measure(names: list[str], rounds: int, seconds: float) -> dict[str, list[Sample]]:
    """The samples of each subject, one per round."""
    samples: dict[str, list[Sample]] = {name: [] for name in names}
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        running = {}
        for name in names:
            entry = Entry(f"ours.observed:{name}", Kind.OURS, SUBJECTS[name].name)
            running[name] = stack.enter_context(RunningSubject(entry, folder))
            running[name].described()
        for number in range(rounds):
            for name in names if number % 2 else reversed(names):
                samples[name].append(running[name].measure(Task(Workload.GET_ORDER, IN_FLIGHT, seconds)))
    return samples


def _rate(sample: Sample) -> float:
    return sample.count / sample.elapsed_s


def table(samples: dict[str, list[Sample]]) -> str:
    """The samples as Markdown."""
    lines = [
        "| observers | calls/s | of the plain call | server us | client us |",
        "| --- | --: | --: | --: | --: |",
    ]
    plain = samples["off"]
    for name, found in samples.items():
        ratios = [_rate(mine) / _rate(theirs) for mine, theirs in zip(found, plain, strict=True)]
        server = statistics.median(sample.server_cpu_s / sample.count * 1e6 for sample in found)
        client = statistics.median(sample.client_cpu_s / sample.count * 1e6 for sample in found)
        per_s = rate(statistics.median(map(_rate, found)))
        lines.append(
            f"| {SUBJECTS[name].name}: `{SUBJECTS[name].setting}` | {per_s} | {times(statistics.median(ratios))} "
            f"| {server:.1f} | {client:.1f} |"
        )
    return "\n".join(lines)


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("names", nargs="*", default=list(SUBJECTS), help=", ".join(SUBJECTS))
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=1.0)
    chosen = parser.parse_args()
    print(
        table(
            measure(["off", *(name for name in chosen.names if name != "off")], chosen.rounds, chosen.seconds)
        )
    )


if __name__ == "__main__":
    main()
