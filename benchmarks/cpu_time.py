"""Compare the CPU time per call of rpcfw and another library that speaks the same protocol.

    python -m benchmarks.cpu_time [--rounds 7] [--seconds 1.0] [NAME ...]

The two subjects of a comparison alternate, and ratios are computed within a round. To add a row to the table, add its
subjects to `COMPARISONS`. The exit status is 1 if a target is missed, and 2 if a subject fails.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import statistics
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

from benchmarks import machine
from benchmarks.catalog import Entry, Kind
from benchmarks.processes import RunningSubject, SubjectFailed
from benchmarks.subject import Sample, Task, Workload
from benchmarks.tables import Table, number, times


@dataclasses.dataclass(frozen=True, slots=True)
class Comparison:
    """Two subjects that make the same call.

    Attributes:
        ours: rpcfw's subject, as a name for `benchmarks.subject.load`.
        theirs: the other library's subject.
        target: the minimum ratio of the other library's CPU time to rpcfw's, or None if there is no target.
        side: the process whose CPU time is compared.
    """

    ours: str
    theirs: str
    target: float | None = None
    side: Literal["server", "client"] = "server"
    workload: Workload = Workload.GET_ORDER
    in_flight: int = 64


_GRPC_AIO = ("grpc_calls:rpcfw_server", "grpc_calls:grpc_aio_server")
_PYGRPC_NATIVE = ("grpc_calls:rpcfw_server", "grpc_calls:pygrpc_native_server")

COMPARISONS = {
    "json-get": Comparison("json_calls:rpcfw_get", "json_calls:fastapi_get", target=3),
    "json-post": Comparison("json_calls:rpcfw_post", "json_calls:fastapi_post", target=3),
    "grpc-64": Comparison(*_GRPC_AIO, target=5),
    "grpc-lone": Comparison(*_GRPC_AIO, target=2.5, in_flight=1),
    "grpc-item": Comparison(*_GRPC_AIO, target=15, workload=Workload.SERVER_STREAM, in_flight=1),
    "grpc-1mib": Comparison(*_GRPC_AIO, target=1, workload=Workload.ECHO, in_flight=1),
    "grpc-client": Comparison("grpc_calls:rpcfw_client", "grpc_calls:grpc_aio_client", 4, side="client"),
    "pygrpc-64": Comparison(*_PYGRPC_NATIVE),
    "pygrpc-lone": Comparison(*_PYGRPC_NATIVE, in_flight=1),
    "pygrpc-item": Comparison(*_PYGRPC_NATIVE, workload=Workload.SERVER_STREAM, in_flight=1),
    "pygrpc-1mib": Comparison(*_PYGRPC_NATIVE, workload=Workload.ECHO, in_flight=1),
}


@dataclasses.dataclass(frozen=True, slots=True)
class Result:
    """The microseconds of CPU time per call of both subjects, with one value for each round."""

    comparison: Comparison
    library: str
    ours_us: Sequence[float]
    theirs_us: Sequence[float]

    @property
    def ratios(self) -> list[float]:
        """The other library's CPU time divided by rpcfw's, for each round."""
        return [theirs / ours for ours, theirs in zip(self.ours_us, self.theirs_us, strict=True)]

    @property
    def meets_target(self) -> bool:
        """Whether the median ratio reaches the target, if there is one."""
        return self.comparison.target is None or statistics.median(self.ratios) >= self.comparison.target

    @property
    def verdict(self) -> str:
        """The target and whether it is met, as shown in the table."""
        if self.comparison.target is None:
            return "none"
        return f"{self.comparison.target:g}x, {'met' if self.meets_target else 'missed'}"


def measure(comparison: Comparison, rounds: int, seconds: float) -> Result:
    """Run both subjects of a comparison, swapping their order in each round. Raises SubjectFailed."""
    task = Task(comparison.workload, comparison.in_flight, seconds)
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        ours, theirs = (
            stack.enter_context(RunningSubject(Entry(module, kind, module), folder))
            for module, kind in ((comparison.ours, Kind.OURS), (comparison.theirs, Kind.PEER))
        )
        ours.described()
        library = theirs.described().name
        found: dict[RunningSubject, list[float]] = {ours: [], theirs: []}
        for index in range(rounds):
            for subject in (theirs, ours) if index % 2 else (ours, theirs):
                found[subject].append(cpu_us(subject.measure(task), comparison.side))
    return Result(comparison, library, found[ours], found[theirs])


def cpu_us(sample: Sample, side: Literal["server", "client"]) -> float:
    """Return one side's CPU time per call in microseconds. Raises SubjectFailed if it was not measured."""
    cpu_s = sample.server_cpu_s if side == "server" else sample.client_cpu_s
    if not (cpu_s and sample.count):
        raise SubjectFailed(f"no {side} CPU time was measured; use Linux, or increase --seconds")
    return cpu_s / sample.count * 1e6


def table(results: dict[str, Result]) -> Table:
    """Return a table with the medians of each comparison."""
    rows = [
        [
            name,
            result.comparison.side,
            result.library,
            number(statistics.median(result.ours_us)),
            number(statistics.median(result.theirs_us)),
            times(statistics.median(result.ratios)),
            f"{times(min(result.ratios))} to {times(max(result.ratios))}",
            result.verdict,
        ]
        for name, result in results.items()
    ]
    header = ["call", "side", "other library", "rpcfw", "other", "ratio", "range", "target"]
    return Table("CPU time per call or stream item, in microseconds", header, rows)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit status."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("names", nargs="*", default=list(COMPARISONS), help=", ".join(COMPARISONS))
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=1.0, help="the duration of each sample")
    chosen = parser.parse_args(arguments)
    if unknown := [name for name in chosen.names if name not in COMPARISONS]:
        parser.error(f"unknown comparison {unknown[0]!r}; choose from {', '.join(COMPARISONS)}")
    if chosen.rounds < 1 or chosen.seconds <= 0:
        parser.error("--rounds and --seconds must be positive")
    results = {}
    for name in chosen.names:
        try:
            results[name] = measure(COMPARISONS[name], chosen.rounds, chosen.seconds)
        except SubjectFailed as error:
            print(f"error: {name}: {error}", file=sys.stderr)
            return 2
    note = "{cpu}, {cores} cores, {python}".format_map(machine.described())
    print(dataclasses.replace(table(results), note=note).text())
    return 0 if all(result.meets_target for result in results.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
