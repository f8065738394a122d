"""Compare the CPU time per call with few and with many connections or nodes. Requires Linux.

    python -m benchmarks.scaling [--rounds 3] [--seconds 0.3]

Calls on one connection share system calls, so spreading them over more connections costs more. The cases with a target
therefore keep the batching equal. The others show what losing it costs. The exit status is 1 if a target is missed.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import gc
import itertools
import statistics
import sys
import tempfile
from collections.abc import Coroutine, Sequence
from pathlib import Path
from typing import Any, Literal

import uvloop

import rpcfw
from benchmarks.catalog import Entry, Kind
from benchmarks.cpu_time import cpu_us
from benchmarks.drive import keep_each_in_flight, keep_in_flight
from benchmarks.ours.orders import Caller, Variant
from benchmarks.processes import RunningSubject
from benchmarks.subject import Sample, Task, Workload
from benchmarks.tables import Table, number, times

TARGET = 1.5


class Sized(Variant):
    """A subject with a number of connections. They stay open between samples, because opening them is slow."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._runner = asyncio.Runner(loop_factory=uvloop.new_event_loop)
        self._calls: list[Caller] = []

    def run(self, program: Coroutine[Any, Any, Any]) -> Any:
        return self._runner.run(program)


class Connections(Sized):
    """One server with many connections. If there are fewer calls in flight than connections, they take turns."""

    async def _measure(self, address: str, task: Task) -> Sample:
        while len(self._calls) < self._size:
            self._calls.append(self._get_order(self.connect(address)))
            await self._calls[-1]()
        gc.freeze()  # only the server is measured, and a slow client would leave it idle
        turns = itertools.cycle(self._calls)
        if task.in_flight < self._size:
            return await keep_in_flight(lambda: next(turns)(), task.in_flight, task.seconds)  # noqa: PLW0108
        return await keep_each_in_flight(itertools.islice(turns, task.in_flight), task.seconds)


class Nodes(Sized):
    """One client with the default balancer. Its nodes are the listeners of one server process."""

    def listen(self) -> list[str]:
        return ["tcp://127.0.0.1:0"] * self._size

    def address(self, server: rpcfw.Server) -> str:
        return " ".join(map(str, server.endpoints))

    async def _measure(self, address: str, task: Task) -> Sample:
        if not self._calls:
            self._calls.append(self._get_order(rpcfw.connect(*address.split())))
            for _ in range(10 * self._size):  # the first call to each node is slower
                await self._calls[0]()
        return await keep_in_flight(self._calls[0], task.in_flight, task.seconds)


SUBJECTS = {
    "server-few": Connections(10),
    "server-many": Connections(1000),
    "client-few": Nodes(10),
    "client-many": Nodes(100),
}


@dataclasses.dataclass(frozen=True, slots=True)
class Case:
    """The side that is measured, and the total calls in flight with few and with many connections."""

    side: Literal["server", "client"]
    few: int
    many: int
    has_target: bool = True


CASES = {
    "10 and 1,000 connections, one call on each": Case("server", 10, 1000),
    "10 and 1,000 connections, same total, no batching": Case("server", 10, 10),
    "10 and 1,000 connections, same total, batching lost": Case("server", 1000, 1000, has_target=False),
    "10 and 100 nodes, four calls on each": Case("client", 40, 400),
    "10 and 100 nodes, same total, no batching": Case("client", 4, 4),
    "10 and 100 nodes, same total, batching lost": Case("client", 64, 64, has_target=False),
}


def measure(case: Case, rounds: int, seconds: float) -> list[tuple[float, float]]:
    """Return the microseconds of CPU time per call with few and with many connections, for each round."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        few, many = (
            stack.enter_context(RunningSubject(Entry(f"scaling:{case.side}-{size}", Kind.OURS, size), folder))
            for size in ("few", "many")
        )
        few.described()
        many.described()

        def cost(subject: RunningSubject, in_flight: int) -> float:
            return cpu_us(subject.measure(Task(Workload.GET_ORDER, in_flight, seconds)), case.side)

        return [(cost(few, case.few), cost(many, case.many)) for _ in range(rounds)]


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit status."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=0.3, help="the duration of each sample")
    chosen = parser.parse_args(arguments)
    if chosen.rounds < 1 or chosen.seconds <= 0:
        parser.error("--rounds and --seconds must be positive")
    rows, status = [], 0
    for name, case in CASES.items():
        print(f"measuring {name}", file=sys.stderr)
        costs = measure(case, chosen.rounds, chosen.seconds)
        ratio = statistics.median(many / few for few, many in costs)
        verdict = f"{TARGET:g}x, {'met' if ratio <= TARGET else 'missed'}" if case.has_target else "none"
        status |= case.has_target and ratio > TARGET
        medians = [number(statistics.median(column)) for column in zip(*costs, strict=True)]
        rows.append([name, case.side, f"{case.few:,} and {case.many:,}", *medians, times(ratio), verdict])
    header = ["case", "side", "calls in flight", "few", "many", "ratio", "target"]
    print(Table("CPU time per call, in microseconds", header, rows).text())
    return status


if __name__ == "__main__":
    sys.exit(main())
