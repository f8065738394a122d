"""Loops that make calls and measure them: with a constant number in flight, for coroutines and threads, or at a
constant rate.
"""

import asyncio
import dataclasses
import gc
import os
import threading
import time
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable

from benchmarks.subject import WARM_UP, Sample, server_cpu_s

MAX_LATENCIES = 10_000
WARM_UP_S = float(os.environ.get(WARM_UP, "0.15"))
MAX_OUTSTANDING = 1_500
"""The most calls in progress in an open loop. Further ones wait, and their latency counts from when they were due."""


class Meter:
    """Measures time, and the processor time of both sides, from its creation."""

    def __init__(self) -> None:
        self._server, self._client = server_cpu_s(), time.process_time()
        self._started = time.perf_counter()

    @property
    def elapsed_s(self) -> float:
        """Seconds until now."""
        return time.perf_counter() - self._started

    def sample(self, count: int) -> Sample:
        """The result so far."""
        elapsed, client = self.elapsed_s, time.process_time() - self._client
        return Sample(count, elapsed, client_cpu_s=client, server_cpu_s=server_cpu_s() - self._server)


async def keep_in_flight(call: Callable[[], Awaitable[object]], in_flight: int, seconds: float) -> Sample:
    """Keep a constant number of calls in progress."""
    return await keep_each_in_flight([call] * in_flight, seconds)


async def keep_each_in_flight(calls: Iterable[Callable[[], Awaitable[object]]], seconds: float) -> Sample:
    """Make each of these calls again and again, in a task of its own."""
    calls = list(calls)
    await _round(calls, WARM_UP_S, None)
    latencies: list[float] = []
    meter = Meter()
    count = await _round(calls, seconds, latencies if len(calls) == 1 else None)
    sample = meter.sample(count)
    # latencies are measured separately, because reading the clock would slow down the counting
    if not latencies:
        await _round(calls, seconds / 4, latencies)
    sample.latencies_us = thinned(latencies)
    return sample


async def _round(
    calls: list[Callable[[], Awaitable[object]]], seconds: float, latencies: list[float] | None
) -> int:
    clock = time.perf_counter
    deadline, count = clock() + seconds, 0

    async def caller(call: Callable[[], Awaitable[object]]) -> None:
        nonlocal count
        while clock() < deadline:
            await call()
            count += 1

    async def timed(call: Callable[[], Awaitable[object]]) -> None:
        nonlocal count
        assert latencies is not None
        started = clock()
        while started < deadline:
            await call()
            ended = clock()
            latencies.append((ended - started) * 1e6)
            started = ended
            count += 1

    await asyncio.gather(*((caller if latencies is None else timed)(call) for call in calls))
    return count


def keep_threads_busy(calls: Iterable[Callable[[], object]], seconds: float) -> Sample:
    """The same for blocking calls, with a thread for each."""
    calls = list(calls)
    _threads(calls, WARM_UP_S)
    meter = Meter()
    latencies = _threads(calls, seconds)
    sample = meter.sample(len(latencies))
    sample.latencies_us = thinned(latencies)
    return sample


def _threads(calls: list[Callable[[], object]], seconds: float) -> list[float]:
    clock = time.perf_counter
    deadline = clock() + seconds
    found: list[list[float]] = []
    failures: list[BaseException] = []

    def caller(call: Callable[[], object]) -> None:
        latencies: list[float] = []
        try:
            started = clock()
            while started < deadline:
                call()
                ended = clock()
                latencies.append((ended - started) * 1e6)
                started = ended
        except BaseException as error:
            failures.append(error)
        found.append(latencies)

    if len(calls) == 1:
        caller(calls[0])
    else:
        threads = [threading.Thread(target=caller, args=(call,)) for call in calls]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    if failures:
        raise failures[0]
    return [latency for latencies in found for latency in latencies]


async def drain(open_stream: Callable[[], AsyncIterable[object]], expected: int, seconds: float) -> Sample:
    """Read streams to their end, one after the other, and count the items. Raises RuntimeError if one is too short."""
    await _read(open_stream, expected)
    count, meter = 0, Meter()
    while meter.elapsed_s < seconds:
        count += await _read(open_stream, expected)
    return meter.sample(count)


async def _read(open_stream: Callable[[], AsyncIterable[object]], expected: int) -> int:
    count = 0
    async for _ in open_stream():
        count += 1
    if count != expected:
        raise RuntimeError(f"a stream ended after {count:,} of {expected:,} items")
    return count


async def fill(send: Callable[[], Awaitable[int]], expected: int, seconds: float) -> Sample:
    """Send streams, one after the other. `send` returns the number of items that the server received."""
    await _sent(send, expected)
    count, meter = 0, Meter()
    while meter.elapsed_s < seconds:
        count += await _sent(send, expected)
    return meter.sample(count)


async def _sent(send: Callable[[], Awaitable[int]], expected: int) -> int:
    received = await send()
    if received != expected:
        raise RuntimeError(f"the server received {received:,} of {expected:,} items")
    return received


@dataclasses.dataclass
class Offered:
    """The result of an open loop.

    Attributes:
        elapsed_s: from the first call until the last one ended.
        latencies_us: of successful calls, from when each was due.
        refused_us: the same of failed calls.
        failures: number of failures by name.
    """

    elapsed_s: float = 0.0
    latencies_us: list[float] = dataclasses.field(default_factory=list)
    refused_us: list[float] = dataclasses.field(default_factory=list)
    failures: dict[str, int] = dataclasses.field(default_factory=dict)


async def offer(
    call: Callable[[], Awaitable[object]],
    rate: float,
    seconds: float,
    failure_name: Callable[[Exception], str] = lambda error: type(error).__name__,
) -> Offered:
    """Start this number of calls per second at regular intervals, whether or not earlier ones have been answered (an
    open loop).

    Latencies count from when a call was due, so that a stall counts for all calls that it delayed. The loop never
    sleeps, because waking up would add to the latency.
    """
    clock, found, outstanding = time.perf_counter, Offered(), set[asyncio.Task[None]]()
    loop, began, total = asyncio.get_running_loop(), clock(), round(rate * seconds)

    async def one(due: float) -> None:
        try:
            await call()
        except Exception as error:
            found.refused_us.append((clock() - due) * 1e6)
            name = failure_name(error)
            found.failures[name] = found.failures.get(name, 0) + 1
        else:
            found.latencies_us.append((clock() - due) * 1e6)

    number = 0
    while number < total:
        due = min(total, int((clock() - began) * rate) + 1)
        while number < due and len(outstanding) < MAX_OUTSTANDING:
            task = loop.create_task(one(began + number / rate))
            outstanding.add(task)
            task.add_done_callback(outstanding.discard)
            number += 1
        await asyncio.sleep(0)
    while outstanding:  # noqa: ASYNC110  # as before, the loop does not sleep
        await asyncio.sleep(0)
    found.elapsed_s = clock() - began
    return found


async def keep_offering(call: Callable[[], Awaitable[object]], rate: float, seconds: float) -> Sample:
    """Run an open loop as one sample. Raises RuntimeError if calls fail.

    The garbage collector runs after every 10,000 new objects instead of 700. Each call of an open loop is a task, and
    repeated collections among thousands of tasks would dominate the measurement.
    """
    usual = gc.get_threshold()
    gc.freeze()
    gc.set_threshold(10_000, 20, 50)
    try:
        await offer(call, rate, WARM_UP_S)
        meter = Meter()
        found = await offer(call, rate, seconds)
    finally:
        gc.set_threshold(*usual)
    if found.failures:
        raise RuntimeError(f"at {rate:,.0f} calls a second some failed: {found.failures}")
    sample = meter.sample(len(found.latencies_us))
    sample.latencies_us = thinned(found.latencies_us)
    return sample


def thinned(latencies: list[float]) -> list[float]:
    """At most `MAX_LATENCIES` values, evenly selected from the sorted list, with the first and the last."""
    ordered = sorted(latencies)
    if len(ordered) <= MAX_LATENCIES:
        return [round(latency, 2) for latency in ordered]
    step = (len(ordered) - 1) / (MAX_LATENCIES - 1)
    return [round(ordered[round(number * step)], 2) for number in range(MAX_LATENCIES)]
