"""More calls than a connection takes: they wait for their turn, in order, in time, and not without end."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any

import pytest

import rpcfw
from rpcfw import Code, ConnectionLimits, ConnectionOptions, RpcError
from tests.support.harness import Harness, connection_of, limits, until
from tests.support.virtual_time import now, virtual_time

STREAMS = 8
SMALL = limits(connection=ConnectionLimits(max_streams=STREAMS))


@rpcfw.service
class Desk:
    """Takes a second for each call."""

    def __init__(self) -> None:
        self.begun: list[int] = []

    async def ask(self, number: int) -> str:
        self.begun.append(number)
        try:
            await asyncio.sleep(1)
        except asyncio.CancelledError:
            await asyncio.sleep(0.1)  # to tidy up
            raise
        return rpcfw.current_call().peer

    @rpcfw.method(oneway=True)
    async def leave(self, number: int) -> None:
        self.begun.append(number)
        await asyncio.sleep(1)


@virtual_time
async def test_calls_beyond_max_streams_wait_for_their_turn_in_order() -> None:
    harness, desk = Harness("mem"), Desk()
    server = await harness.serve(desk, limits=SMALL)
    stub = harness.connect(server, middleware=[], timeout_s=None).stub(Desk)
    await asyncio.gather(*(stub.ask(number) for number in range(10 * STREAMS)))
    assert desk.begun == list(range(10 * STREAMS))
    assert server._dispatcher.refused == 0
    assert 10 <= now() < 10.5
    await harness.close()


@virtual_time
async def test_a_call_whose_turn_does_not_come_in_time_names_the_limit() -> None:
    harness, desk = Harness("mem"), Desk()
    stub = harness.connect(await harness.serve(desk, limits=SMALL), timeout_s=1.5).stub(Desk)
    outcomes = await asyncio.gather(*(stub.ask(n) for n in range(2 * STREAMS + 1)), return_exceptions=True)
    late = [outcome for outcome in outcomes if isinstance(outcome, RpcError)]
    assert [error.code for error in late] == [Code.DEADLINE_EXCEEDED] * (STREAMS + 1)
    waited = late[-1]
    assert waited.executed is False
    assert "limit of 8 concurrent calls" in waited.message
    assert "max_streams" in waited.message
    assert "pool_size" in waited.message
    assert desk.begun == list(range(2 * STREAMS))
    await harness.close()


@virtual_time
async def test_cancelled_calls_leave_the_queue() -> None:
    harness, desk = Harness("mem"), Desk()
    client = harness.connect(await harness.serve(desk, limits=SMALL))
    stub = client.stub(Desk)
    calls = [asyncio.create_task(stub.ask(number)) for number in range(3 * STREAMS)]
    await until(lambda: len(desk.begun) == STREAMS)
    for call in calls[STREAMS : 2 * STREAMS]:
        call.cancel()
    await asyncio.sleep(0)
    assert len(connection_of(client)._queue) == STREAMS
    await asyncio.wait(calls)
    assert desk.begun == [*range(STREAMS), *range(2 * STREAMS, 3 * STREAMS)]
    assert now() < 2.5
    await harness.close()


@virtual_time
async def test_cancelling_a_running_call_frees_its_slot_at_once() -> None:
    harness, desk = Harness("mem"), Desk()
    server = await harness.serve(desk, limits=SMALL)
    stub = harness.connect(server, middleware=[]).stub(Desk)
    calls = [asyncio.create_task(stub.ask(number)) for number in range(3 * STREAMS)]
    await until(lambda: len(desk.begun) == STREAMS)
    for call in calls[:STREAMS]:
        call.cancel()
    await asyncio.wait(calls)
    assert [call.exception() for call in calls[STREAMS:]] == [None] * (2 * STREAMS)
    assert server._dispatcher.refused == 0
    await harness.close()


@virtual_time
async def test_running_one_way_calls_occupy_no_slot() -> None:
    harness, desk = Harness("mem"), Desk()
    server = await harness.serve(desk, limits=SMALL)
    stub = harness.connect(server, middleware=[]).stub(Desk)
    for number in range(2 * STREAMS):  # as many run as other calls may, and the rest wait
        await stub.leave(number)
    await asyncio.gather(*(stub.ask(number) for number in range(STREAMS)))
    await asyncio.sleep(2)
    assert desk.begun == [*range(STREAMS), *range(STREAMS), *range(STREAMS, 2 * STREAMS)]
    await harness.close()


@virtual_time
async def test_an_unused_slot_passes_to_the_next_call() -> None:
    harness, desk = Harness("mem"), Desk()
    stub: Any = harness.connect(await harness.serve(desk, limits=SMALL)).stub(Desk)
    first = [asyncio.create_task(stub.ask(number)) for number in range(STREAMS)]
    await until(lambda: len(desk.begun) == STREAMS)
    unsendable = [asyncio.create_task(stub.ask(object())) for _ in range(2 * STREAMS)]
    last = asyncio.create_task(stub.ask(99))
    await asyncio.wait([*first, *unsendable, last])
    assert all(isinstance(call.exception(), RpcError) for call in unsendable)
    assert last.result()
    await harness.close()


@virtual_time
async def test_the_queue_is_bounded() -> None:
    harness, desk = Harness("mem"), Desk()
    options = ConnectionOptions(max_waiting=2)
    stub = harness.connect(await harness.serve(desk, limits=SMALL), options=options).stub(Desk)
    await stub.ask(0)
    outcomes = await asyncio.gather(*(stub.ask(n) for n in range(STREAMS + 5)), return_exceptions=True)
    refused = [outcome for outcome in outcomes if isinstance(outcome, RpcError)]
    assert [error.code for error in refused] == [Code.RESOURCE_EXHAUSTED] * 3
    assert "max_streams" in refused[0].message
    await harness.close()


@virtual_time
async def test_calls_that_wait_go_elsewhere_when_the_connection_is_replaced() -> None:
    harness, desk = Harness("mem"), Desk()
    server = await harness.serve(desk, limits=SMALL)
    stub = harness.connect(server, middleware=[]).stub(Desk)
    calls = [asyncio.create_task(stub.ask(number)) for number in range(2 * STREAMS)]
    await until(lambda: len(desk.begun) == STREAMS)
    for connection in list(server._connections):
        connection.send_away("time to go")
    await asyncio.wait(calls)
    assert [call.exception() for call in calls] == [None] * len(calls)
    assert sorted(desk.begun) == list(range(2 * STREAMS))
    await harness.close()


@virtual_time
async def test_calls_that_wait_outlast_any_number_of_connections() -> None:
    harness, desk = Harness("mem"), Desk()
    options = ConnectionOptions(max_age_s=1.5)
    server = await harness.serve(desk, limits=SMALL)
    stub = harness.connect(server, middleware=[], timeout_s=None, options=options).stub(Desk)
    await asyncio.gather(*(stub.ask(number) for number in range(10 * STREAMS)))
    assert sorted(desk.begun) == list(range(10 * STREAMS))
    await harness.close()


# ---------------------------------------------------------------------------------------------- pools


@rpcfw.service
class Ends:
    """Tells over which connection it was called."""

    async def which(self) -> int:
        exchange: Any = rpcfw.current_call().server_context
        return id(exchange.connection)


@pytest.mark.parametrize("calls_before", [0, 3])
async def test_a_burst_is_spread_evenly_over_the_pool(
    harness: Harness, calls_before: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "rpcfw._protocols.native.client.channel._SPREAD_S", 60.0
    )  # however slow the handshakes are
    server = await harness.serve(Ends())
    client = harness.connect(server, options=ConnectionOptions(pool_size=4))
    for _ in range(calls_before):
        await client.stub(Ends).which()
    shares = Counter(await asyncio.gather(*(client.stub(Ends).which() for _ in range(40)))).values()
    assert len(shares) == 4
    assert max(shares) - min(shares) <= 2


@virtual_time
async def test_a_full_connection_of_a_pool_is_skipped() -> None:
    harness, desk = Harness("mem"), Desk()
    server = await harness.serve(desk, limits=SMALL)
    stub = harness.connect(server, options=ConnectionOptions(pool_size=2)).stub(Desk)
    await asyncio.gather(stub.ask(0), stub.ask(1))
    began = now()
    await asyncio.gather(*(stub.ask(number) for number in range(2 * STREAMS)))
    assert now() - began < 1.5
    await harness.close()
