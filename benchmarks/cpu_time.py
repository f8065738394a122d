"""Compare the CPU time per call of rpcfw and other subjects that make the same call.

    python -m benchmarks.cpu_time [--rounds 15] [--seconds 0.3] [NAME ...]

The subjects of a table take turns, and ratios are computed within a round. To add a row or a table, add an entry to
`COMPARISONS`. The exit status is 1 if a target is missed, and 2 if a subject fails.
"""

import argparse
import contextlib
import dataclasses
import sys
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

from benchmarks import machine, report
from benchmarks.catalog import Entry, Kind
from benchmarks.processes import RunningSubject, SubjectFailed
from benchmarks.results import RPCFW, Failure, Results, Round, Series, Side, SubjectInfo
from benchmarks.subject import Sample, Task, Workload
from benchmarks.tables import Table

ROUNDS, SECONDS = 15, 0.3


@dataclasses.dataclass(frozen=True, slots=True)
class Comparison:
    """Subjects that make the same call, as a row of a table.

    Attributes:
        table: the table's name, which is also its marker in the manual.
        title: the row's first cell.
        ours: rpcfw's subject, as a name for `benchmarks.subject.load`.
        others: the subjects to compare with, by column heading. They can be rpcfw in another configuration.
        at_most: the target for rpcfw's CPU time divided by that of the fastest other subject.
        side: the process whose CPU time is compared, or both.
        case: the call to make, if the subjects have several for the workload.
    """

    table: str
    title: str
    ours: str
    others: Mapping[str, str]
    at_most: float | None = None
    side: Side = "server"
    workload: Workload = Workload.GET_ORDER
    in_flight: int = 64
    case: str = ""

    @property
    def subjects(self) -> dict[str, str]:
        """All subjects by column heading, beginning with rpcfw's."""
        return {RPCFW: self.ours, **self.others}


def _http(verb: str, *, is_pydantic: bool, suspends: bool = False) -> Comparison:
    request = f"{verb}_waiting" if suspends else verb
    variant = f"pydantic_{request}" if is_pydantic else request
    others = {"Django-Bolt": f"json_calls:bolt_{request}", "BlackSheep": f"json_calls:blacksheep_{variant}"}
    if is_pydantic:
        others["FastAPI"] = f"json_calls:fastapi_{request}"
    title = f"{verb.upper()}, {'pydantic' if is_pydantic else 'dataclasses'}"
    if suspends:
        title += ", handler suspends"
    return Comparison(
        "HTTP", title, f"json_calls:rpcfw_{variant}", others, at_most=1.05 if suspends else 0.95
    )


def _blocking(messages: str, ours: str) -> Comparison:
    return Comparison(
        "gRPC",
        f"The blocking client's CPU time, {messages}",
        ours,
        _GRPCIO_CLIENT,
        1.0,
        "client",
        in_flight=1,
    )


def _text(role: str, side: Side, ours: str, others: Mapping[str, str]) -> Comparison:
    title = f"The {role}'s CPU time, echo of a 1 MiB string"
    return Comparison("gRPC", title, ours, others, 1.0, side, Workload.LARGE_ECHO, in_flight=1)


_GRPCIO_CLIENT = {"grpcio": "grpc_calls:grpcio_client"}
_GRPCIO_SERVERS = {"grpc.aio": "grpc_calls:grpc_aio_server", "grpcio": "grpc_calls:grpcio_server"}
_BURSTS = {"pygrpc-native": "grpc_calls:pygrpc_native_bursts", "grpc.aio": "grpc_calls:grpc_aio_bursts"}
_STOCK = (
    "grpc_calls:rpcfw_server",
    {"pygrpc-native": "grpc_calls:pygrpc_native_server", "grpc.aio": "grpc_calls:grpc_aio_server"},
)
_CLIENTS = ("grpc_calls:rpcfw_client", {"grpc.aio": "grpc_calls:grpc_aio_client"})
_PLAIN = {"Async handler": "sync_calls:plain"}

COMPARISONS = {
    "json-get": _http("get", is_pydantic=False),
    "json-get-pydantic": _http("get", is_pydantic=True),
    "json-post": _http("post", is_pydantic=False),
    "json-post-pydantic": _http("post", is_pydantic=True),
    "json-get-suspending": _http("get", is_pydantic=False, suspends=True),
    "json-get-pydantic-suspending": _http("get", is_pydantic=True, suspends=True),
    "json-post-suspending": _http("post", is_pydantic=False, suspends=True),
    "json-post-pydantic-suspending": _http("post", is_pydantic=True, suspends=True),
    "grpc-bursts": Comparison("gRPC", "Bursts of 64, dataclasses", "grpc_calls:rpcfw_bursts", _BURSTS, 0.75),
    "grpc-bursts-pydantic": Comparison(
        "gRPC", "Bursts of 64, pydantic", "grpc_calls:rpcfw_pydantic_bursts", _BURSTS, 0.75
    ),
    "grpc-64": Comparison("gRPC", "Stock client, 64 calls in flight", *_STOCK),
    "grpc-lone": Comparison("gRPC", "Stock client, one call in flight", *_STOCK, in_flight=1),
    "grpc-item": Comparison(
        "gRPC", "Stock client, per stream item", *_STOCK, workload=Workload.SERVER_STREAM
    ),
    "grpc-1mib": Comparison(
        "gRPC", "Stock client, echo of 1 MiB", *_STOCK, workload=Workload.ECHO, in_flight=1
    ),
    "grpc-client": Comparison("gRPC", "The client's CPU time, 64 calls in flight", *_CLIENTS, 0.25, "client"),
    "grpc-blocking": _blocking("dataclasses", "grpc_calls:rpcfw_blocking"),
    "grpc-blocking-pydantic": _blocking("pydantic", "grpc_calls:rpcfw_pydantic_blocking"),
    "grpc-text-server": _text("server", "server", "grpc_calls:rpcfw_server", _GRPCIO_SERVERS),
    "grpc-text-client": _text("client", "client", *_CLIENTS),
    "grpc-text-blocking": _text("blocking client", "client", "grpc_calls:rpcfw_blocking", _GRPCIO_CLIENT),
    "sync-handler": Comparison("sync", "Sync handler", "sync_calls:handler", _PLAIN, 7),
    "sync-dependency": Comparison("sync", "Sync dependency", "sync_calls:dependency", _PLAIN, 7),
}


def measure(results: Results, comparisons: Sequence[Comparison], rounds: int, seconds: float) -> None:
    """Add the comparisons to `results`. Raises SubjectFailed if one of rpcfw's subjects fails.

    If another subject fails, it is left out, and `results.failures` has the reason.
    """
    for table in dict.fromkeys(each.table for each in comparisons):
        with contextlib.ExitStack() as stack:
            rows = [each for each in comparisons if each.table == table]
            _measure_table(results, rows, _start(results, rows, stack), rounds, seconds)


def _start(
    results: Results, rows: Sequence[Comparison], stack: contextlib.ExitStack
) -> dict[str, RunningSubject]:
    """Start each subject once, and return those that are ready."""
    folder, running = Path(stack.enter_context(tempfile.TemporaryDirectory())), {}
    for module, name in {module: name for row in rows for name, module in row.subjects.items()}.items():
        kind = Kind.OURS if name == RPCFW else Kind.PEER
        subject = stack.enter_context(
            RunningSubject(Entry(module, kind, f"{name} ({rows[0].table})"), folder)
        )
        try:
            found = subject.described()
        except SubjectFailed as error:
            _leave_out(results, subject.entry, error)
        else:
            running[module] = subject
            results.subjects.setdefault(
                subject.entry.name, SubjectInfo(kind, module, found.setting, found.versions)
            )
    return running


def _measure_table(
    results: Results,
    rows: Sequence[Comparison],
    running: dict[str, RunningSubject],
    rounds: int,
    seconds: float,
) -> None:
    """Measure all subjects in each round, in alternating order. Rows share the samples of a common subject."""

    def turn(row: Comparison, module: str) -> tuple[str, Task, Side]:
        return module, Task(row.workload, row.in_flight, seconds, case=row.case), row.side

    found: dict[tuple[str, Task, Side], list[Round]]
    found = {turn(row, module): [] for row in rows for module in row.subjects.values()}
    for index in range(rounds):
        for module, task, side in reversed(found) if index % 2 else found:
            if module not in running:
                continue
            try:
                sample = running[module].measure(task)
                cpu_us(sample, side)
            except SubjectFailed as error:
                _leave_out(results, running.pop(module).entry, error)
            else:
                found[module, task, side].append(Round.of(dataclasses.replace(sample, latencies_us=[])))
    for row in rows:
        kept = {
            name: found[turn(row, each)] if each in running else [] for name, each in row.subjects.items()
        }
        results.series.append(Series(row.table, row.title, kept, row.side, row.at_most))


def _leave_out(results: Results, entry: Entry, error: SubjectFailed) -> None:
    if entry.kind is Kind.OURS:
        raise SubjectFailed(f"{entry.module}: {error}") from error
    results.failures.append(Failure(entry.name, entry.kind, entry.module, str(error)))


def cpu_us(sample: Sample, side: Side) -> float:
    """Return one side's CPU time per call in microseconds. Raises SubjectFailed if it was not measured."""
    found = Round.of(sample).cpu_us(side)
    if not (found and sample.count):
        raise SubjectFailed(f"no {side} CPU time was measured; use Linux, or increase --seconds")
    return found


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit status."""
    return run(__doc__, COMPARISONS, lambda series: report.series_tables(series).values(), arguments)


def run(
    about: str | None,
    comparisons: Mapping[str, Comparison],
    tables: Callable[[Sequence[Series]], Iterable[Table]],
    arguments: Sequence[str] | None,
) -> int:
    """Measure the comparisons that the arguments name, print their tables, and return the exit status."""
    parser = argparse.ArgumentParser(description=(about or "").partition("\n")[0])
    parser.add_argument("names", nargs="*", default=list(comparisons), help=", ".join(comparisons))
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--seconds", type=float, default=SECONDS, help="the duration of each sample")
    chosen = parser.parse_args(arguments)
    if unknown := [name for name in chosen.names if name not in comparisons]:
        parser.error(f"unknown comparison {unknown[0]!r}; choose from {', '.join(comparisons)}")
    if chosen.rounds < 1 or chosen.seconds <= 0:
        parser.error("--rounds and --seconds must be positive")
    results = Results("", machine.described(), {}, {})
    try:
        measure(results, [comparisons[name] for name in chosen.names], chosen.rounds, chosen.seconds)
    except SubjectFailed as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    for table in tables(results.series):
        print(table.text())
    print("  {cpu}, {cores} cores, {python}".format_map(results.machine))
    if results.failures:
        print(report.failures(results.failures).text())
        return 2
    return int(any(each.met is False for each in results.series))


if __name__ == "__main__":
    sys.exit(main())
