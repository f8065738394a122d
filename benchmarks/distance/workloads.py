"""The workloads of the benchmark. As a program, this is the client, which prints a line of JSON for each sample."""

import asyncio
import contextlib
import dataclasses
import json
import statistics
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial

import uvloop

from benchmarks.distance.network import SERVER_ADDRESS
from benchmarks.distance.results import LIMIT_S, SUBJECTS
from benchmarks.distance.service import Link, Stub, connected

_MB = 1_000_000
_ITEM_SIZE = b"262144"
_SMALL_CALLS = 9
_SAMPLE_S = 2.0


@dataclasses.dataclass(frozen=True)
class Sample:
    """The connections and the link of one measurement.

    Attributes:
        stub: the connection that is measured.
        control: another connection, on which a request for the server's progress does not wait behind an upload.
        rtt_ms: the round trip of the link.
    """

    stub: Stub
    control: Stub
    rtt_ms: float


async def _time_ms(call: Awaitable[object]) -> float:
    """Return the duration of a call. A call that exceeds `LIMIT_S` is cancelled, and counts with that time."""
    began = time.monotonic()
    try:
        await asyncio.wait_for(call, LIMIT_S)
    except TimeoutError:
        return LIMIT_S * 1000
    return (time.monotonic() - began) * 1000


class _Transfers:
    """Endless streams in one direction."""

    def __init__(self, sample: Sample, *, is_upload: bool) -> None:
        self._sample = sample
        self._is_upload = is_upload
        self._downloaded_bytes = 0

    async def _transfer(self) -> None:
        if self._is_upload:
            await self._sample.stub.upload(Link().download(_ITEM_SIZE))
        else:
            async for item in self._sample.stub.download(_ITEM_SIZE):
                self._downloaded_bytes += len(item)

    async def received_bytes(self) -> int:
        """Return the number of bytes that the receiver has read."""
        if self._is_upload:
            return int(await self._sample.control.put(b""))
        return self._downloaded_bytes

    @contextlib.asynccontextmanager
    async def running(self, count: int) -> AsyncIterator[None]:
        """Start the streams, and give them time to reach their rate."""
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._transfer()) for _ in range(count)]
            await asyncio.sleep(0.4 + 20 * self._sample.rtt_ms / 1000)
            yield
            for task in tasks:
                task.cancel()


async def _small_call(sample: Sample) -> list[float]:
    return [statistics.median([await _time_ms(sample.stub.put(b"")) for _ in range(_SMALL_CALLS)])]


async def _repeated_reply(sample: Sample) -> list[float]:
    await sample.stub.get(b"%d" % _MB)  # includes TCP's slow start
    return [await _time_ms(sample.stub.get(b"%d" % _MB))]


async def _large_reply(sample: Sample) -> list[float]:
    return [await _time_ms(sample.stub.get(b"%d" % (15 * _MB)))]


async def _large_request(sample: Sample) -> list[float]:
    return [await _time_ms(sample.stub.put(bytes(15 * _MB)))]


async def _streams(sample: Sample, count: int, *, is_upload: bool) -> list[float]:
    """Return the total rate of streams, and the median time of small calls on their connection."""
    transfers = _Transfers(sample, is_upload=is_upload)
    async with transfers.running(count):
        before = await transfers.received_bytes()
        began = time.monotonic()
        calls = []
        for _ in range(_SMALL_CALLS):
            calls.append(asyncio.create_task(_time_ms(sample.stub.put(b""))))
            await asyncio.sleep(_SAMPLE_S / _SMALL_CALLS)
        received = await transfers.received_bytes() - before
        rate = received / (time.monotonic() - began) / _MB
        return [rate, statistics.median(await asyncio.gather(*calls))]


# A workload returns one figure for each of its labels.
WORKLOADS: dict[tuple[str, ...], Callable[[Sample], Awaitable[list[float]]]] = {
    ("small call (ms)",): _small_call,
    ("repeated 1 MB reply (ms)",): _repeated_reply,
    ("15 MB reply (ms)",): _large_reply,
    ("15 MB request (ms)",): _large_request,
    ("1 download (MB/s)", "call beside 1 download (ms)"): partial(_streams, count=1, is_upload=False),
    ("8 downloads (MB/s)", "call beside 8 downloads (ms)"): partial(_streams, count=8, is_upload=False),
    ("1 upload (MB/s)", "call beside 1 upload (ms)"): partial(_streams, count=1, is_upload=True),
    ("8 uploads (MB/s)", "call beside 8 uploads (ms)"): partial(_streams, count=8, is_upload=True),
}


def selected(only: str) -> list[tuple[str, ...]]:
    """Return the labels of the workloads that have this text in a label."""
    return [labels for labels in WORKLOADS if any(only in label for label in labels)]


async def _measure(rtt_ms: float, only: str) -> None:
    for labels in selected(only):
        for subject in SUBJECTS:
            async with (
                connected(SERVER_ADDRESS, subject) as stub,
                connected(SERVER_ADDRESS, subject) as control,
            ):
                await asyncio.gather(stub.put(b""), control.put(b""))
                figures = await WORKLOADS[labels](Sample(stub, control, rtt_ms))
            print(json.dumps(figures), flush=True)
            await asyncio.sleep(0.1 + 3 * rtt_ms / 1000)  # lets the link's queue empty


if __name__ == "__main__":
    uvloop.run(_measure(float(sys.argv[1]), sys.argv[2]))
