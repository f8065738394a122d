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


async def test_a_stream_takes_short_turns_only_while_the_event_loop_is_busy(clock, batches):
    def other_streams():
        clock.now += 1

    async def produce():
        for number in range(36):
            if number < 10:
                asyncio.get_running_loop().call_soon(other_streams)
            clock.now += 0.00011
            yield number

    assert await read(produce) == list(range(36))
    assert batches == [1, 3, 3, 3, 3, 23]
