"""Compare three-step sagas per second in rpcfw and DBOS, on a private PostgreSQL server.

    python -m benchmarks.sagas [--rounds 7] [--seconds 3] [--in-flight 16] [--fsync off]
    python -m benchmarks.sagas --growth 100000

The configurations alternate, and ratios are computed within a round. The exit status is 1 if any configuration of DBOS
is faster than rpcfw, and 2 if a run fails.
"""

import argparse
import contextlib
import dataclasses
import os
import sys
from collections.abc import Sequence
from statistics import median

import uvloop

from benchmarks import machine
from benchmarks.processes import Process, SubjectFailed
from benchmarks.progress import Bar
from benchmarks.sagas import growth, postgresql
from benchmarks.tables import Table, number, times

OURS = "rpcfw"
SUBJECTS = {
    OURS: "on_rpcfw:sized_pool",
    "rpcfw, default pool": "on_rpcfw:default_pool",
    "DBOS, async, transaction steps": "on_dbos:task_transactions",
    "DBOS, threads, transaction steps": "on_dbos:thread_transactions",
    "DBOS, async, plain steps": "on_dbos:task_steps",
    "DBOS, threads, plain steps": "on_dbos:thread_steps",
}
_PATIENCE_S = 60.0


@dataclasses.dataclass(frozen=True, slots=True)
class Sample:
    """The sagas per second in one round, and the CPU time per saga."""

    rate: float
    python_ms: float
    postgresql_ms: float


def measure(
    server: postgresql.Postgresql, rounds: int, seconds: float, in_flight: int
) -> dict[str, list[Sample]]:
    """Return the samples of each configuration, without the first round, which warms up. Raises SubjectFailed."""
    samples: dict[str, list[Sample]] = {name: [] for name in SUBJECTS}
    databases = {name: subject.partition(":")[2] for name, subject in SUBJECTS.items()}
    counts, workers = dict.fromkeys(SUBJECTS, 0), {}
    # These variables could connect DBOS to its cloud services.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("DBOS")}
    with contextlib.ExitStack() as stack, Bar() as bar:
        bar.plan((rounds + 1) * len(SUBJECTS) * seconds)
        for name, database in databases.items():
            arguments = SUBJECTS[name], server.create(database), str(in_flight)
            command = [sys.executable, "-m", "benchmarks.sagas.worker", *arguments]
            workers[name] = Process(command, environment, server.folder / f"{database}.log")
            stack.callback(workers[name].close)
        for index in range(rounds + 1):
            for name in reversed(SUBJECTS) if index % 2 else SUBJECTS:
                bar.show(name)
                before_s = server.cpu_s()
                workers[name].ask({"seconds": seconds})
                answer = workers[name].answer(seconds + _PATIENCE_S)
                if not (count := answer["count"]):
                    raise SubjectFailed(f"{name} completed no sagas; increase --seconds")
                cpu_ms = [1000 * cpu_s / count for cpu_s in (answer["cpu_s"], server.cpu_s() - before_s)]
                samples[name].append(Sample(count / answer["elapsed_s"], *cpu_ms))
                counts[name] += count
                server.check(databases[name], counts[name])
                bar.advance(seconds)
    return {name: each[1:] for name, each in samples.items()}


def report(samples: dict[str, list[Sample]], note: str) -> bool:
    """Print the medians, and return whether rpcfw is at least as fast as every configuration of DBOS."""
    rows, is_met = [], True
    for name, own in samples.items():
        ratios = [ours.rate / theirs.rate for ours, theirs in zip(samples[OURS], own, strict=True)]
        medians = [number(median(column)) for column in zip(*map(dataclasses.astuple, own), strict=True)]
        rows.append([name, *medians, times(median(ratios)), f"{times(min(ratios))} to {times(max(ratios))}"])
        is_met &= name.startswith(OURS) or median(ratios) >= 1
    header = ["configuration", "per second", "Python ms", "PostgreSQL ms", "rpcfw's ratio", "range"]
    print(Table("Three-step sagas per second, and CPU time per saga", header, rows, note=note).text())
    return is_met


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit status."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=3.0, help="the duration of each sample")
    parser.add_argument("--in-flight", type=int, default=16, help="the number of concurrent sagas")
    parser.add_argument("--fsync", choices=["on", "off"], default="on", help="PostgreSQL's setting")
    parser.add_argument(
        "--growth", type=int, metavar="N", help="run N sagas and print memory and table sizes"
    )
    chosen = parser.parse_args(arguments)
    if (
        min(chosen.rounds, chosen.seconds, chosen.in_flight, 1 if chosen.growth is None else chosen.growth)
        <= 0
    ):
        parser.error("--rounds, --seconds, --in-flight and --growth must be positive")
    settings = {"fsync": chosen.fsync, "max_connections": 2 * len(SUBJECTS) * (chosen.in_flight + 10)}
    if chosen.growth:  # by default, a minute of deleted rows would outweigh the rows that are kept
        settings["autovacuum_naptime"] = f"{growth.KEEP_S:g}s"
    try:
        with postgresql.running(**settings) as server:
            if chosen.growth:
                uvloop.run(growth.run(server, chosen.growth, chosen.in_flight))
                return 0
            samples = measure(server, chosen.rounds, chosen.seconds, chosen.in_flight)
            version = server.query("postgres", "SHOW server_version")[0].split()[0]
    except SubjectFailed as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    note = "{cpu}, {cores} cores, {python}".format_map(machine.described())
    note += f", PostgreSQL {version} with fsync {chosen.fsync}, {chosen.in_flight} in flight"
    return 0 if report(samples, note) else 1


if __name__ == "__main__":
    sys.exit(main())
