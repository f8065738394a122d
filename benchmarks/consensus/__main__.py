"""Replicated writes per second with three servers and a remote client: `rpcfw.raft` and PySyncObj in the same run.

    python -m benchmarks.consensus [--seconds 2] [--rounds 3] [--json FILE]
    python -m benchmarks.consensus --lone

With --lone, only single writes are measured: as they are, with one trip to the storage thread, and with two.

A write is complete when a majority has it, with `rpcfw.raft` on disk. Each round measures every subject before the next
round begins. The table shows medians.
"""

import argparse
import contextlib
import dataclasses
import importlib.util
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks import machine
from benchmarks.processes import Process, SubjectFailed
from benchmarks.subject import Sample
from benchmarks.tables import Table, number, rate
from examples.ports import free_port

SERVERS = 3
DEPTHS = (1, 64, 1000)
PATIENCE_S = 60.0
LONE_MS = 1.0
"""Time that a single write may take in addition to the sync of the disk."""


@dataclasses.dataclass(frozen=True)
class Subject:
    """A subject of the measurement.

    Attributes:
        name: as shown in the table.
        module: the module that runs as its processes.
        scheme: the prefix of its addresses.
        flags: arguments for all its processes.
        has_folder: whether a server needs a folder for its journal.
    """

    name: str
    module: str
    scheme: str = ""
    flags: tuple[str, ...] = ()
    has_folder: bool = False


SYNCED = Subject("rpcfw.raft", "ours", "tcp://", has_folder=True)
UNSYNCED = Subject("rpcfw.raft, no fsync", "ours", "tcp://", ("--no-sync",), has_folder=True)
TWO_TRIPS = Subject("rpcfw.raft, two trips", "ours", "tcp://", ("--two-trips",), has_folder=True)
DECORATED = Subject("rpcfw.raft, decorated", "ours", "tcp://", ("--decorated",), has_folder=True)
PEER = Subject("PySyncObj, no disk", "on_pysyncobj")
TUNED_PEER = Subject("PySyncObj tuned, no disk", "on_pysyncobj", flags=("--tuned",))

Samples = dict[tuple[str, int], list[Sample]]


@contextlib.contextmanager
def client_of(subject: Subject, folder: Path) -> Iterator[tuple[Process, list[int]]]:
    """Start the servers and a client.

    Returns the client when it is ready, with the process ids of the servers. Raises SubjectFailed.
    """
    places = [f"{subject.scheme}127.0.0.1:{free_port()}" for _ in range(SERVERS)]
    with contextlib.ExitStack() as stack:

        def start(role: str, *arguments: str) -> Process:
            command = [sys.executable, "-m", f"benchmarks.consensus.{subject.module}", role, *arguments]
            process = Process(command, dict(os.environ), folder / f"{role}.log")
            stack.callback(process.close)
            return process

        servers = []
        for index in range(SERVERS):
            own = [str(folder / f"n{index}")] if subject.has_folder else []
            servers.append(start("serve", *own, *subject.flags, *places[index:], *places[:index]))
        for server in servers:
            server.answer(PATIENCE_S)
        client = start(
            "measure", *(flag for flag in subject.flags if flag in ("--tuned", "--decorated")), *places
        )
        client.answer(PATIENCE_S)
        yield client, [server.id for server in servers]


def measure(
    subjects: Sequence[Subject], rounds: int, seconds: float, depths: Sequence[int] = DEPTHS
) -> Samples:
    """Measure all subjects in each round. One that fails is reported and left out."""
    samples: Samples = {}
    for turn in range(rounds):
        for subject in subjects:
            print(
                f"\r\033[Kround {turn + 1} of {rounds}: {subject.name} ", end="", file=sys.stderr, flush=True
            )
            with tempfile.TemporaryDirectory(prefix="rpcfw-bench-") as folder:
                try:
                    with client_of(subject, Path(folder)) as (client, servers):
                        for depth in depths:
                            client.ask({"in_flight": depth, "seconds": seconds, "servers": servers})
                            sample = Sample(**client.answer(PATIENCE_S + 2 * seconds))
                            samples.setdefault((subject.name, depth), []).append(sample)
                except SubjectFailed as error:
                    print(f"\n{subject.name}: {error}", file=sys.stderr)
    print("\r\033[K", end="", file=sys.stderr)
    return samples


def sync_ms(folder: Path, count: int = 200) -> float:
    """Median time that the disk takes to sync a small write."""
    took: list[float] = []
    with (folder / "probe").open("wb", buffering=0) as file:
        for _ in range(count):
            file.write(b"x" * 64)
            begun = time.perf_counter()
            os.fdatasync(file.fileno())
            took.append((time.perf_counter() - begun) * 1000)
    return statistics.median(took)


def per_s(samples: Samples, subject: Subject, depth: int) -> float | None:
    """Writes per second, the median of all rounds."""
    found = _rates(samples, subject, depth)
    return statistics.median(found) if found else None


def _rates(samples: Samples, subject: Subject, depth: int) -> list[float]:
    return [sample.count / sample.elapsed_s for sample in samples.get((subject.name, depth), [])]


def processor_us(samples: Samples, subject: Subject, depth: int) -> float | None:
    """Processor time per write, of client and servers together. Other programs on the machine hardly affect it."""
    found = [
        (sample.client_cpu_s + sample.server_cpu_s) / sample.count * 1e6
        for sample in samples.get((subject.name, depth), [])
        if sample.count
    ]
    return statistics.median(found) if found else None


def p50_ms(samples: Samples, subject: Subject) -> float | None:
    """Latency of a single write."""
    found = [statistics.median(sample.latencies_us) for sample in samples.get((subject.name, 1), [])]
    return statistics.median(found) / 1000 if found else None


def aims(samples: Samples, disk_ms: float) -> list[tuple[str, float | None, float, bool]]:
    """The goals: a description, the figure, the target, and whether more is better."""

    def ratio(one: Subject, other: Subject, depth: int) -> float | None:
        rounds = zip(_rates(samples, one, depth), _rates(samples, other, depth), strict=False)
        ratios = [figure / base for figure, base in rounds if figure and base]
        return statistics.median(ratios) if ratios else None

    lone = p50_ms(samples, SYNCED)
    return [
        ("64 in flight, without fsync: times PySyncObj", ratio(UNSYNCED, PEER, 64), 10.0, True),
        ("1,000 in flight, without fsync: times PySyncObj", ratio(UNSYNCED, PEER, 1000), 1.5, True),
        ("64 in flight: with fsync, of the figure without", ratio(SYNCED, UNSYNCED, 64), 0.5, True),
        ("1,000 in flight: with fsync, of the figure without", ratio(SYNCED, UNSYNCED, 1000), 0.5, True),
        ("64 in flight: decorated, of the hand-written figure", ratio(DECORATED, SYNCED, 64), 0.7, True),
        ("1,000 in flight: decorated, of the hand-written figure", ratio(DECORATED, SYNCED, 1000), 0.7, True),
        ("a lone write, ms beside one fdatasync", None if lone is None else lone - disk_ms, LONE_MS, False),
    ]


def lone(rounds: int, seconds: float) -> int:
    """Measure single writes, and the disk in the same rounds."""
    subjects, beside = (TWO_TRIPS, SYNCED), dict[str, list[float]]()
    for _ in range(rounds):
        samples = measure(subjects, 1, seconds, depths=(1,))
        with tempfile.TemporaryDirectory(prefix="rpcfw-bench-") as folder:
            disk_ms = sync_ms(Path(folder))
        for subject in subjects:
            took = p50_ms(samples, subject)
            if took is not None:
                beside.setdefault(subject.name, []).append(took - disk_ms)
    rows = [
        [name, f"{statistics.median(found):.2f}", f"{min(found):.2f}", f"{max(found):.2f}"]
        for name, found in beside.items()
    ]
    header = ["", "median of the rounds", "least", "most"]
    print(Table("A lone write, ms beside one fdatasync", header, rows).text())
    return 0


def main() -> int:
    """Run the measurement and print the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.consensus", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--seconds", type=float, default=2.0, help="for each figure (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=3, help="(default: %(default)s)")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures there, too")
    parser.add_argument("--lone", action="store_true", help="measure lone writes alone")
    options = parser.parse_args()
    if options.lone:
        return lone(options.rounds, options.seconds)
    subjects = [SYNCED, DECORATED, UNSYNCED]
    if importlib.util.find_spec("pysyncobj"):
        subjects += [PEER, TUNED_PEER]
    else:
        print("going on without PySyncObj: pip install 'pysyncobj==0.3.17'", file=sys.stderr)
    samples = measure(subjects, options.rounds, options.seconds)
    with tempfile.TemporaryDirectory(prefix="rpcfw-bench-") as folder:
        disk_ms = sync_ms(Path(folder))
    rows = [
        [
            subject.name,
            *(rate(per_s(samples, subject, depth)) for depth in DEPTHS),
            number(p50_ms(samples, subject)),
            *(number(processor_us(samples, subject, depth)) for depth in DEPTHS[1:]),
        ]
        for subject in subjects
    ]
    header = ["writes/s", *(f"{depth:,} in flight" for depth in DEPTHS), "a lone write, ms"]
    header += [f"processor, us, {depth:,}" for depth in DEPTHS[1:]]
    note = f"processor: what a write costs client and servers together. fdatasync takes {disk_ms:.2f} ms."
    print(Table("Replicated writes, 3 servers, remote client", header, rows, note).text())
    found = aims(samples, disk_ms)
    words = [
        [text, "-" if figure is None else f"{figure:.2f}", f"{'at least' if more else 'at most'} {aim:g}"]
        for text, figure, aim, more in found
    ]
    print("\n" + Table("Aims", ["", "measured", "aim"], words).text())
    if options.json:
        told = {
            "machine": machine.described(),
            "fdatasync_ms": disk_ms,
            "writes_per_s": {s.name: {str(d): per_s(samples, s, d) for d in DEPTHS} for s in subjects},
            "processor_us": {s.name: {str(d): processor_us(samples, s, d) for d in DEPTHS} for s in subjects},
            "lone_write_ms": {s.name: p50_ms(samples, s) for s in subjects},
            "aims": [{"what": t, "measured": f, "aim": a, "more_is_better": m} for t, f, a, m in found],
        }
        options.json.write_text(json.dumps(told, indent=2) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
