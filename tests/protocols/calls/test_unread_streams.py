"""Streams that were asked for and then left lying: begun or not, their calls end, and nothing of them stays."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import AsyncIterator
from typing import Any, cast

import pytest

from rpcfw import Call, CallKind, Client, ConnectionOptions, Handler, RpcError, spec_of
from tests.protocols.calls.conftest import Served
from tests.support.contract import Contract, Service, Step
from tests.support.harness import Harness, assert_idle, assert_unused, connection_of, in_flight, until

LARGE_BYTES = 100_000
METHODS = spec_of(Contract).methods
pytestmark = pytest.mark.usefixtures("small_heap")
WAY = pytest.mark.parametrize("kind", [CallKind.SERVER_STREAM, CallKind.BIDIRECTIONAL], ids=["out", "both"])


class Source:
    """An endless stream of a caller, of items that count against the budget."""

    def __init__(self) -> None:
        self.closed = asyncio.Event()

    async def items(self) -> AsyncIterator[bytes]:
        try:
            while True:
                yield bytes(LARGE_BYTES)
        finally:
            self.closed.set()


async def ask(client: Client, method: str, *arguments: Any) -> AsyncIterator[Any]:
    """Return a requested but unread stream, as a middleware receives it."""
    stream: AsyncIterator[Any] = await client.handler(Call(METHODS[method], arguments))
    return stream


async def assert_nothing_left(served: Served, client: Client) -> None:
    await until(lambda: served.server.running == 0)
    await until(lambda: in_flight(client) == 0)
    await client.stub(Contract).nothing()  # all earlier frames have now been processed
    assert_idle(served.server)
    assert_unused(client)


async def collect() -> None:
    """Collect unreachable objects, including those released by the collection itself."""
    for _ in range(3):
        gc.collect()
        await asyncio.sleep(0)


# ---------------------------------------------------------------------------------------------- never begun


@pytest.mark.slow_cases
@WAY
async def test_a_stream_dropped_before_it_starts_is_cancelled_on_both_sides(
    served: Served, harness: Harness, kind: CallKind
) -> None:
    client = harness.connect(served.server, middleware=[])
    source = Source()
    if kind is CallKind.SERVER_STREAM:
        stream = await ask(client, "flood", LARGE_BYTES)
        await served.service.event_log.until("produced", 3)
    else:
        stream = await ask(client, "mirror", source.items())
        await until(lambda: served.server.running)
    assert in_flight(client) == 1
    del stream
    await collect()
    if kind is CallKind.SERVER_STREAM:
        await served.service.event_log.until("closed")
    else:
        await source.closed.wait()
    await assert_nothing_left(served, client)


async def test_a_middleware_may_ask_for_more_streams_than_it_reads(served: Served, harness: Harness) -> None:
    def doubling(handler: Handler) -> Handler:
        async def handle(call: Call) -> Any:
            if call.method.kind.streams_out:
                await handler(call)  # to warm something up, say
            return await handler(call)

        return handle

    client = harness.connect(served.server, middleware=[doubling])
    assert [number async for number in client.stub(Contract).out(Step.SUCCEED)] == [1, 2, 3]
    await collect()
    await assert_nothing_left(served, client)


@pytest.mark.parametrize("step", [Step.SUCCEED, Step.REFUSE], ids=lambda step: step.value)
async def test_a_stream_never_begun_whose_call_has_ended_leaves_nothing(
    served: Served, harness: Harness, step: Step
) -> None:
    complaints: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: complaints.append(context))
    client = harness.connect(served.server, middleware=[])
    stream = await ask(client, "out", step)
    await served.service.event_log.until("closed")
    await until(lambda: in_flight(client) == 0)
    del stream
    await collect()
    await assert_nothing_left(served, client)
    assert complaints == []  # no unretrieved exception is logged either


async def test_a_stream_may_be_begun_long_after_it_was_asked_for(served: Served, harness: Harness) -> None:
    client = harness.connect(served.server, middleware=[])
    stream = await ask(client, "out", Step.SUCCEED)
    await served.service.event_log.until("closed")
    await until(lambda: in_flight(client) == 0)
    await collect()
    assert [number async for number in stream] == [1, 2, 3]
    await assert_nothing_left(served, client)


async def test_a_stream_never_begun_does_not_outlive_its_client(served: Served, harness: Harness) -> None:
    client = harness.connect(served.server, middleware=[])
    source = Source()
    stream = await ask(client, "mirror", source.items())
    await until(lambda: served.server.running)
    await client.close()
    await until(lambda: served.server.running == 0)
    with pytest.raises(RpcError, match="this client was closed"):
        async for _ in stream:
            pass
    await source.closed.wait()


def test_a_stream_dropped_after_its_loop_closes_logs_no_error() -> None:
    async def ask_and_leave() -> AsyncIterator[Any]:
        # the program closes neither the client nor the stream
        harness = Harness("mem")
        client = harness.connect(await harness.serve(Service()), middleware=[])
        stream = await ask(client, "out", Step.WAIT)
        await until(lambda: harness.servers[0].running)
        cast(Any, connection_of(client).session.link).pause_reading()  # the call's end is not read either
        return stream

    with asyncio.Runner() as runner:
        stream = runner.run(ask_and_leave())
    del stream
    gc.collect()  # an exception in a finalizer fails the test


def test_a_stream_dropped_between_two_runs_of_its_loop_is_cancelled_on_both_sides() -> None:
    harness = Harness("tcp")

    async def ask_and_pause() -> AsyncIterator[Any]:
        server = await harness.serve(Service())
        client = harness.connect(server, middleware=[], options=ConnectionOptions(busy_poll_turns=10))
        stream = await ask(client, "out", Step.WAIT)
        for _ in range(3):
            await client.stub(Contract).nothing()
        client._shared.resources.poller._record.pause = 0  # the next write would start polling
        return stream

    with asyncio.Runner() as runner:
        stream = runner.run(ask_and_pause())
        del stream
        gc.collect()
        runner.run(until(lambda: harness.servers[0].running == 0))
        runner.run(harness.close())


# ---------------------------------------------------------------------------------------------- half read


@pytest.mark.slow_cases
@WAY
async def test_a_stream_dropped_half_read_is_cancelled_on_both_sides(served: Served, kind: CallKind) -> None:
    source = Source()
    if kind is CallKind.SERVER_STREAM:
        stream = served.stub.flood(LARGE_BYTES)
    else:
        stream = served.stub.mirror(source.items())
    assert len(await anext(stream)) == LARGE_BYTES
    assert in_flight(served.client) == 1
    del stream
    await collect()
    if kind is CallKind.SERVER_STREAM:
        await served.service.event_log.until("closed")
    else:
        await source.closed.wait()
    await assert_nothing_left(served, served.client)


async def test_the_error_of_a_stream_is_not_kept_when_the_stream_is_gone(served: Served) -> None:
    async def fail() -> weakref.ref[RpcError]:
        with pytest.raises(RpcError, match="not you") as caught:
            async for _ in served.stub.out(Step.REFUSE):
                pass
        return weakref.ref(caught.value)

    left = await fail()
    await collect()
    assert left() is None
    await assert_nothing_left(served, served.client)
