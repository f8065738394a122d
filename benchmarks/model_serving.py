"""Measure large arrays, batching and the cost of a dependency.

    python -m benchmarks.model_serving [--rounds 5] [--seconds 0.3]

The subjects of a comparison alternate, and are compared within a round. The exit status is 1 if a target is missed,
and 2 if a subject fails.
"""

import argparse
import asyncio
import contextlib
import dataclasses
import functools
import sys
import tempfile
import threading
import time
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import uvloop
from numpy.typing import NDArray

import rpcfw
from benchmarks import machine
from benchmarks.catalog import Entry, Kind
from benchmarks.drive import keep_in_flight
from benchmarks.processes import RunningSubject, SubjectFailed
from benchmarks.subject import Sample, Subject, Task, Workload
from benchmarks.tables import Table, rate, times

ARRAY_BYTES = 16 << 20
BATCH_S = 0.005
IN_FLIGHT = 64
LIMITS = rpcfw.ConnectionLimits(max_message_bytes=2 * ARRAY_BYTES)


async def get_resource() -> AsyncIterator[int]:
    yield 0


@rpcfw.service
class Echo:
    """Each method returns its argument."""

    def __init__(self) -> None:
        self._device = threading.Lock()

    async def array(self, value: NDArray[np.float32]) -> NDArray[np.float32]:
        return value

    async def raw(self, value: bytes) -> bytes:
        return value

    async def plain(self, value: int) -> int:
        return value

    async def dependency(self, value: int, resource: int = rpcfw.Depends(get_resource)) -> int:
        return value

    @rpcfw.in_thread
    def unbatched(self, value: int) -> int:
        return self._model([value])[0]

    async def batched(self, value: int) -> int:
        return await self._batch(value)

    @rpcfw.batched(max_size=IN_FLIGHT, max_wait_s=0.002, copy=False)
    def _batch(self, values: list[int]) -> list[int]:
        return self._model(values)

    def _model(self, values: list[int]) -> list[int]:
        """Process one batch at a time, in a time that does not depend on its size."""
        with self._device:
            time.sleep(BATCH_S)  # noqa: TID251 - a model blocks its thread
        return values


def make_array() -> NDArray[np.float32]:
    return np.random.default_rng(0).random(ARRAY_BYTES // 4, np.float32)


async def drive(echo: Callable[[Any], Any], value: Any, task: Task) -> Sample:
    """Check one reply, and then measure the calls."""
    reply = await echo(value)
    if not (np.array_equal(reply, value) if isinstance(value, np.ndarray) else reply == value):
        raise RuntimeError("the echo differs from the request")
    return await keep_in_flight(functools.partial(echo, value), task.in_flight, task.seconds)


class Rpcfw(Subject):
    """Calls one method of `Echo` over the native protocol."""

    name = "rpcfw"
    workloads = frozenset({Workload.ECHO})

    def __init__(self, method: str, make_value: Callable[[], object] = lambda: 7) -> None:
        self._method, self._make_value = method, make_value

    def serve(self, ready: Callable[[str], None]) -> None:
        uvloop.run(self._serve(ready))

    def measure(self, address: str, task: Task) -> Sample:
        return uvloop.run(self._measure(address, task))

    async def _serve(self, ready: Callable[[str], None]) -> None:
        async with rpcfw.serve(
            Echo(), listen="tcp://127.0.0.1:0", limits=rpcfw.Limits(connection=LIMITS)
        ) as server:
            ready(str(server.endpoint))
            await server.wait_closed()

    async def _measure(self, address: str, task: Task) -> Sample:
        async with rpcfw.connect(address, options=rpcfw.ConnectionOptions(settings=LIMITS)) as client:
            return await drive(getattr(client.stub(Echo), self._method), self._make_value(), task)


class GrpcAio(Rpcfw):
    """Sends the array in a protobuf `bytes` field. The server returns that field without converting it."""

    name = "grpc.aio"

    async def _serve(self, ready: Callable[[str], None]) -> None:
        from benchmarks.peers.on_grpc_aio import OPTIONS, OrderBook, grpc, orders_pb2_grpc

        server = grpc.aio.server(options=OPTIONS)
        orders_pb2_grpc.add_OrdersServicer_to_server(OrderBook(), server)
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        ready(f"127.0.0.1:{port}")
        await asyncio.Event().wait()

    async def _measure(self, address: str, task: Task) -> Sample:
        from benchmarks.peers.on_grpc_aio import OPTIONS, grpc, orders_pb2, orders_pb2_grpc

        async with grpc.aio.insecure_channel(address, options=OPTIONS) as channel:
            stub = orders_pb2_grpc.OrdersStub(channel)

            async def echo(value: NDArray[np.float32]) -> NDArray[np.float32]:
                reply = await stub.Echo(orders_pb2.Body(data=value.tobytes()))
                return np.frombuffer(reply.data, np.float32)

            return await drive(echo, self._make_value(), task)


SUBJECTS = {
    "array": Rpcfw("array", make_array),
    "bytes": Rpcfw("raw", lambda: make_array().tobytes()),
    "grpc": GrpcAio("Echo", make_array),
    **{method: Rpcfw(method) for method in ("batched", "unbatched", "dependency", "plain")},
}
GROUPS = {
    ("array", "bytes", "grpc"): 1,
    ("batched", "unbatched"): IN_FLIGHT,
    ("dependency", "plain"): IN_FLIGHT,
}
"""The subjects that alternate, and their number of calls in flight."""


@dataclasses.dataclass(frozen=True, slots=True)
class Comparison:
    """Two subjects and a target: the minimum ratio of their rates, or the maximum cost in microseconds."""

    title: str
    subject: str
    baseline: str
    target: float
    is_cost: bool = False

    def row(self, samples: dict[str, list[Sample]]) -> list[str]:
        """Return the cells of the table. The last one is "met" or "missed"."""
        ours, theirs = samples[self.subject], samples[self.baseline]
        pairs = list(zip(ours, theirs, strict=True))
        show: Callable[[float], str]
        if self.is_cost:
            values = [_server_us(one) - _server_us(other) for one, other in pairs]
            show, is_met = "{:.1f} µs".format, median(values) <= self.target
        else:
            values = [_rate(one) / _rate(other) for one, other in pairs]
            show, is_met = times, median(values) >= self.target
        rates = [rate(median(map(_rate, each))) for each in (ours, theirs)]
        spread, verdict = f"{show(min(values))} to {show(max(values))}", "met" if is_met else "missed"
        return [self.title, *rates, show(median(values)), spread, show(self.target), verdict]


COMPARISONS = [
    Comparison("echo of a 16 MiB array, against bytes", "array", "bytes", 0.8),
    Comparison("echo of a 16 MiB array, against grpc.aio", "array", "grpc", 3),
    Comparison(f"batching, against none, {IN_FLIGHT} in flight", "batched", "unbatched", 10),
    Comparison("server CPU time of one dependency", "dependency", "plain", 10, is_cost=True),
]


def _rate(sample: Sample) -> float:
    return sample.count / sample.elapsed_s


def _server_us(sample: Sample) -> float:
    """Return the server's CPU time per call, or the elapsed time if the system does not report it."""
    return (sample.server_cpu_s or sample.elapsed_s) / sample.count * 1e6


def measure(names: Sequence[str], task: Task, rounds: int) -> dict[str, list[Sample]]:
    """Return each subject's sample of each round. Raises SubjectFailed."""
    samples: dict[str, list[Sample]] = {name: [] for name in names}
    with contextlib.ExitStack() as stack:
        folder, subjects = Path(stack.enter_context(tempfile.TemporaryDirectory())), {}
        for name in names:
            entry = Entry(f"model_serving:{name}", Kind.OURS, name)
            subjects[name] = stack.enter_context(RunningSubject(entry, folder))
        for subject in subjects.values():
            subject.described()
        for index in range(rounds):
            for name in reversed(names) if index % 2 else names:
                samples[name].append(sample := subjects[name].measure(task))
                if not sample.count:
                    raise SubjectFailed(f"{name} completed no calls; increase --seconds")
    return samples


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit status."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=0.3, help="the duration of each sample")
    chosen = parser.parse_args(arguments)
    if chosen.rounds < 1 or chosen.seconds <= 0:
        parser.error("--rounds and --seconds must be positive")
    samples: dict[str, list[Sample]] = {}
    for names, in_flight in GROUPS.items():
        try:
            samples |= measure(names, Task(Workload.ECHO, in_flight, chosen.seconds), chosen.rounds)
        except SubjectFailed as error:
            print(f"error: {', '.join(names)}: {error}", file=sys.stderr)
            return 2
    rows = [comparison.row(samples) for comparison in COMPARISONS]
    header = ["comparison", "calls/s", "baseline", "result", "range", "target", "verdict"]
    note = "{cpu}, {cores} cores, {python}".format_map(machine.described())
    print(Table("Arrays, batching and dependencies", header, rows, note=note).text())
    return int(any(row[-1] == "missed" for row in rows))


if __name__ == "__main__":
    sys.exit(main())
