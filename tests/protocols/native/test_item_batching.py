"""When the items of a native stream are sent together."""

import asyncio
from collections.abc import AsyncIterator

import pytest

import rpcfw
from rpcfw._protocols.native import streams


class Clock:
    """The time as the senders of streams see it."""

    now = 0.0


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(streams, "exact_clock", lambda loop: lambda: clock.now)
    return clock


@pytest.fixture
def batches(monkeypatch):
    """The number of items in each batch that has been sent."""
    counts = []
    write = streams.ItemSender._write

    def record(sender, body, size, count):
        counts.append(count)
        write(sender, body, size, count)

    monkeypatch.setattr(streams.ItemSender, "_write", record)
    return counts


async def read(produce):
    @rpcfw.service("tests.Numbers")
    class Numbers:
        async def read(self) -> AsyncIterator[int]:
            async for number in produce():
                yield number

    async with rpcfw.serve(Numbers()) as server, rpcfw.connect(server.endpoint) as client:
        return [number async for number in client.stub(Numbers).read()]


async def test_slow_iterations_of_the_event_loop_do_not_end_the_batching(clock, batches):
    def other_streams():
        clock.now += 1

    async def produce():
        for number in range(50):
            asyncio.get_running_loop().call_soon(other_streams)
            yield number

    assert await read(produce) == list(range(50))
    assert batches == [1, 49]


async def test_each_item_of_a_slow_producer_that_never_awaits_is_sent_at_once(clock, batches):
    async def produce():
        for number in range(5):
            clock.now += 0.01
            yield number
            assert len(batches) == number + 1

    assert await read(produce) == list(range(5))


@pytest.mark.parametrize(("streams", "items_per_turn"), [(1, 46), (2, 46), (10, 19), (100, 3)])
async def test_busy_producers_get_equal_turns_that_shrink_with_their_number(
    streams, items_per_turn, clock, batches
):
    @rpcfw.service("tests.Rows")
    class Rows:
        async def read(self) -> AsyncIterator[int]:
            await all_started.wait()
            for number in range(4 * items_per_turn + 1):
                clock.now += 0.00011
                yield number

    async def download(stub):
        return [number async for number in stub.read()]

    all_started = asyncio.Barrier(streams)
    async with rpcfw.serve(Rows()) as server, rpcfw.connect(server.endpoint) as client:
        await asyncio.gather(*(download(client.stub(Rows)) for _ in range(streams)))
    # The first items are sent at once, and the last producers have fewer others beside them.
    assert batches[streams : 3 * streams] == [items_per_turn] * 2 * streams
