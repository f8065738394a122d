"""Streams read with a limit on each item: a wait that is cancelled loses no item and does not end the stream."""

from __future__ import annotations

import asyncio
import contextlib
import gc
from collections.abc import AsyncIterator
from typing import Any

import pytest

import rpcfw
from rpcfw import (
    Call,
    ClusterOptions,
    Code,
    ConnectionLimits,
    ConnectionOptions,
    Handler,
    Limits,
    Middleware,
    RpcError,
)
from rpcfw.middleware import Bulkhead, ConcurrencyLimit, Failsafe, Retry
from tests.support.harness import Harness, until
from tests.support.virtual_time import now, virtual_time

PAUSE_S = 10.0


@rpcfw.service
class Ticks:
    """Streams that pause, so that a wait for an item is cut short several times."""

    def __init__(self) -> None:
        self.closed = asyncio.Event()

    async def out(self, count: int) -> AsyncIterator[int]:
        try:
            for number in range(count):
                await asyncio.sleep(PAUSE_S)
                yield number
        finally:
            self.closed.set()

    async def into(self, numbers: AsyncIterator[int]) -> list[int]:
        return await patiently(numbers)

    async def both(self, numbers: AsyncIterator[int]) -> AsyncIterator[int]:
        async for number in numbers:
            yield number


async def patiently(stream: AsyncIterator[int], limit_s: float = PAUSE_S * 0.3) -> list[int]:
    """All items, where each wait for one has a limit."""
    got: list[int] = []
    while True:
        try:
            got.append(await asyncio.wait_for(anext(stream), limit_s))
        except TimeoutError:
            continue
        except StopAsyncIteration:
            return got


async def slowly(count: int) -> AsyncIterator[int]:
    for number in range(count):
        yield number
        await asyncio.sleep(PAUSE_S)


def counting(handler: Handler) -> Handler:
    """A middleware as people write it: an async generator around the items."""

    async def items(inner: AsyncIterator[int]) -> AsyncIterator[int]:
        async with asyncio.timeout(1000):
            async for item in inner:
                yield item

    async def handle(call: Call) -> Any:
        result = await handler(call)
        return items(result) if call.method.kind.streams_out else result

    return handle


STACKS: dict[str, list[Middleware]] = {
    "retry": [Retry()],
    "none": [],
    "generator": [counting],
    "generator_below_retry": [Retry(), counting],
    "limits": [Failsafe(), Bulkhead(8), ConcurrencyLimit(8), Retry()],
}


@pytest.mark.slow_cases
@pytest.mark.parametrize("cluster", [None, ClusterOptions()], ids=["single", "cluster"])
@pytest.mark.parametrize("stack", STACKS)
def test_a_limit_on_each_item_cuts_no_stream_short(stack: str, cluster: ClusterOptions | None) -> None:
    @virtual_time
    async def scenario() -> None:
        harness = Harness("mem")
        server = await harness.serve(Ticks())
        stub = harness.connect(server, middleware=STACKS[stack], cluster=cluster).stub(Ticks)
        assert await patiently(stub.out(4)) == [0, 1, 2, 3]
        assert await patiently(stub.both(slowly(4))) == [0, 1, 2, 3]
        assert await stub.into(slowly(4)) == [0, 1, 2, 3]
        await harness.close()

    scenario()


@virtual_time
async def test_a_wait_cut_short_as_the_item_comes_does_not_lose_it() -> None:
    harness = Harness("mem")
    stub = harness.connect(await harness.serve(Ticks())).stub(Ticks)
    stream = stub.both(slowly(200))
    got: list[int] = []
    while len(got) < 200:  # the waits are cut short at another turn of the loop each time
        waiting = asyncio.ensure_future(anext(stream))
        for _ in range(len(got) % 13):
            await asyncio.sleep(0)
        waiting.cancel()
        await asyncio.wait([waiting])
        got.append(await anext(stream) if waiting.cancelled() else waiting.result())
    assert got == list(range(200))
    await harness.close()


@virtual_time
async def test_a_wait_cut_short_before_there_is_a_connection_makes_one_call() -> None:
    harness = Harness("mem")
    server = await harness.serve(Ticks())
    connect = harness.memory.connect

    async def late(*arguments: Any) -> Any:
        await asyncio.sleep(PAUSE_S)
        return await connect(*arguments)

    harness.memory.connect = late  # type: ignore[method-assign]
    stub = harness.connect(server).stub(Ticks)
    assert await patiently(stub.out(3)) == [0, 1, 2]
    assert server._dispatcher.served == 1
    await harness.close()


@virtual_time
async def test_several_tasks_may_read_one_stream() -> None:
    harness = Harness("mem")
    stub = harness.connect(await harness.serve(Ticks())).stub(Ticks)
    stream = stub.out(9)

    async def some() -> list[int]:
        return [number async for number in stream]

    shares = await asyncio.gather(some(), some(), some())
    assert sorted(number for share in shares for number in share) == list(range(9))
    await harness.close()


@virtual_time
async def test_a_stream_that_several_slow_tasks_read_continues() -> None:
    harness, small = Harness("mem"), ConnectionLimits(window_bytes=1000)
    server = await harness.serve(Ticks(), limits=Limits(block_threshold_s=None, connection=small))
    stub = harness.connect(server, options=ConnectionOptions(settings=small)).stub(Ticks)

    async def in_pairs() -> AsyncIterator[int]:
        for number in range(100):
            yield number
            await asyncio.sleep(PAUSE_S if number % 2 else 1.0)

    stream, numbers = stub.both(in_pairs()), list[int]()

    async def read() -> None:
        async for number in stream:
            numbers.append(number)
            await asyncio.sleep(2.0)  # the second of a pair comes meanwhile, for the other reader

    async with asyncio.timeout(PAUSE_S * 100):
        await asyncio.gather(read(), read())
    assert numbers == list(range(100))
    await harness.close()


@pytest.mark.parametrize("stack", ["retry", "generator"])
def test_a_closed_stream_does_not_appear_complete_to_a_waiting_reader(stack: str) -> None:
    @virtual_time
    async def scenario() -> None:
        harness = Harness("mem")
        ticks = Ticks()
        stub = harness.connect(await harness.serve(ticks), middleware=STACKS[stack]).stub(Ticks)
        stream: Any = stub.out(9)
        assert await anext(stream) == 0
        reading = asyncio.create_task(anext(stream))
        await asyncio.sleep(1)
        await stream.aclose()
        with pytest.raises(RpcError, match="before") as caught:
            await reading
        assert caught.value.code is Code.CANCELLED
        assert [number async for number in stream] == []
        await ticks.closed.wait()
        await harness.close()

    scenario()


@pytest.mark.parametrize("stack", STACKS)
@pytest.mark.parametrize("end", ["dropped", "broken", "closed"])
@pytest.mark.usefixtures("small_heap")
def test_dropping_a_stream_after_a_cancelled_read_ends_its_call(end: str, stack: str) -> None:
    @virtual_time
    async def scenario() -> None:
        harness = Harness("mem")
        ticks = Ticks()
        stub = harness.connect(await harness.serve(ticks), middleware=STACKS[stack]).stub(Ticks)
        stream: Any = stub.out(9)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(anext(stream), 1)
        if end == "closed":
            await stream.aclose()
        elif end == "broken":
            async for _ in stream:
                break
        del stream
        gc.collect()
        await ticks.closed.wait()
        assert now() < 2 * PAUSE_S
        await harness.close()

    scenario()


@pytest.mark.parametrize("stack", STACKS)
def test_cancelling_the_task_that_reads_ends_the_call_although_the_task_is_kept(stack: str) -> None:
    @virtual_time
    async def scenario() -> None:
        harness = Harness("mem")
        ticks = Ticks()
        stub = harness.connect(await harness.serve(ticks), middleware=STACKS[stack]).stub(Ticks)

        async def read() -> None:
            stream = stub.out(9)
            async for _ in stream:
                raise AssertionError

        reading = asyncio.create_task(read())
        await asyncio.sleep(1)
        reading.cancel()
        await ticks.closed.wait()
        assert now() < PAUSE_S
        assert reading.cancelled()
        await harness.close()

    scenario()


@virtual_time
async def test_waits_cut_short_leave_nothing_behind() -> None:
    harness = Harness("mem")
    client = harness.connect(await harness.serve(Ticks()))
    stream: Any = client.stub(Ticks).out(1)
    for _ in range(50):
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(anext(stream), PAUSE_S / 100)
    assert not stream._reply._readers
    await stream.aclose()
    await harness.close()


@virtual_time
async def test_a_stream_deadline_error_reports_the_items_received() -> None:
    harness = Harness("mem")
    stub: Any = harness.connect(await harness.serve(Ticks())).stub(Ticks)
    with pytest.raises(RpcError, match=r"did not finish before the deadline; 3 items were received"):
        _ = [number async for number in stub.with_options(timeout_s=3.5 * PAUSE_S).out(9)]
    with pytest.raises(RpcError, match=r"no reply from .* before the deadline"):
        await anext(stub.with_options(timeout_s=1).out(9))
    await until(lambda: not harness.servers[0].running)
    await harness.close()
