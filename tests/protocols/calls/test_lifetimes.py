"""The connection lifecycle in virtual time: backoff, keepalive, idle and age limits, and draining."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator, Callable
from typing import Any, cast

import pytest

import rpcfw
from rpcfw import ClusterOptions, Code, ConnectionOptions, Endpoint, RpcError
from rpcfw._protocols.native.client.channel import Channel
from rpcfw._protocols.native.wire.frames import CHUNK, MAX_STREAM_ID, frame
from rpcfw.transport import Link
from rpcfw.transport.link import ReceiverFactory
from rpcfw.transport.memory import MemoryTransport
from tests.support.contract import Contract, Service, Step
from tests.support.harness import Harness, connection_of, in_flight, limits, until
from tests.support.virtual_time import START_S, now, virtual_time


async def begin(
    harness: Harness, server_limits: Any = None, **options: Any
) -> tuple[Service, Contract, rpcfw.Client]:
    service = Service()
    server = await harness.serve(service, limits=limits(**(server_limits or {})))
    client = harness.connect(server, timeout_s=None, options=ConnectionOptions(**options))
    return service, client.stub(Contract), client


def server_link(harness: Harness) -> Any:
    (connection,) = harness.servers[0]._connections
    return connection.session.link


class DialRecorder(MemoryTransport):
    """Notes when it is asked to connect."""

    def __init__(self) -> None:
        super().__init__()
        self.dialled: list[float] = []

    async def connect(self, endpoint: Endpoint, receiver: ReceiverFactory) -> Link:
        self.dialled.append(now())
        return await super().connect(endpoint, receiver)


# ---------------------------------------------------------------------------------------------- connecting


@virtual_time
async def test_attempts_to_connect_back_off_and_calls_meanwhile_fail_at_once() -> None:
    transport = DialRecorder()
    client = rpcfw.connect("mem://nobody", transports={"mem": transport}, middleware=[])
    stub = client.stub(Contract)
    (channel,) = client.channels
    ratios = set()
    for attempt in range(15):
        for attempts, complaint in ((attempt + 1, "connection refused"), (attempt + 1, "next attempt in")):
            called = now()
            with pytest.raises(
                RpcError, match="cannot connect to mem://nobody: connection refused"
            ) as caught:
                await stub.nothing()
            assert complaint in caught.value.message
            assert (caught.value.code, caught.value.executed) == (Code.UNAVAILABLE, False)
            assert now() == called
            assert len(transport.dialled) == attempts
            assert isinstance(channel, Channel)
            assert channel.retry_at > asyncio.get_running_loop().time()
        wait_s, nominal_s = channel.retry_at - START_S - now(), min(10.0, 0.1 * 1.6**attempt)
        ratios.add(wait_s / nominal_s)
        await asyncio.sleep(wait_s)
    assert all(0.799 <= ratio <= 1.201 for ratio in ratios)
    assert len(ratios) == 15, "no jitter"
    await client.close()


@virtual_time
async def test_calls_that_wait_for_a_connection_share_one_attempt() -> None:
    harness = Harness("mem")
    harness.memory = transport = DialRecorder()
    harness.transports["mem"] = transport
    service, stub, _ = await begin(harness)
    await asyncio.gather(*(stub.nothing() for _ in range(50)))
    assert transport.dialled == [0.0]
    assert service.event_log.counts["nothing"] == 50
    await harness.close()


@virtual_time
async def test_a_client_connects_again_when_its_server_is_back() -> None:
    harness = Harness("mem")
    _, stub, _ = await begin(harness)
    await stub.nothing()
    address = harness.servers[0].endpoint
    await harness.servers[0].close()
    with pytest.raises(RpcError) as caught:
        await stub.nothing()
    assert caught.value.code is Code.UNAVAILABLE
    await harness.serve(Service(), listen=address)
    await asyncio.sleep(1)
    await stub.nothing()
    await harness.close()


@virtual_time
async def test_a_pool_opens_as_many_connections_and_uses_all() -> None:
    harness = Harness("mem")
    service, stub, _ = await begin(harness, pool_size=3)
    for _ in range(20):
        await stub.nothing()
    assert harness.servers[0].connections == 3
    calling = [asyncio.create_task(stub.one(Step.WAIT)) for _ in range(9)]
    await service.event_log.until("waiting", 9)
    assert sorted(connection.running for connection in harness.servers[0]._connections) == [3, 3, 3]
    service.gate.set()
    await asyncio.gather(*calling)
    await harness.close()


@virtual_time
async def test_a_pool_continues_with_fewer_connections_when_the_server_grants_no_more() -> None:
    complaints: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: complaints.append(context))
    harness = Harness("mem")
    _, stub, _ = await begin(harness, {"max_connections": 1}, pool_size=2)
    for _ in range(30):
        await stub.nothing()
        await asyncio.sleep(0.3)
    assert harness.servers[0].connections == 1
    assert complaints == []
    await harness.close()


@virtual_time
async def test_used_up_stream_ids_lead_to_another_connection_while_calls_continue() -> None:
    harness = Harness("mem")
    service, stub, client = await begin(harness)
    waiting = asyncio.create_task(stub.one(Step.WAIT))
    await service.event_log.until("waiting")
    used = connection_of(client)
    used.next_stream = MAX_STREAM_ID
    for _ in range(3):
        await stub.nothing()
    assert connection_of(client) is not used
    service.gate.set()
    assert await waiting == 3
    await asyncio.sleep(1)
    assert harness.servers[0].connections == 1
    await harness.close()


# ---------------------------------------------------------------------------------------------- keepalive


@virtual_time
async def test_a_server_that_has_vanished_is_noticed_and_its_calls_fail() -> None:
    harness = Harness("mem")
    service, stub, _ = await begin(harness)
    calling = asyncio.create_task(stub.one(Step.WAIT))
    await service.event_log.until("waiting")
    server_link(harness).pause_reading()
    began = now()
    with pytest.raises(RpcError, match="no data from the peer") as caught:
        await calling
    assert caught.value.code is Code.UNAVAILABLE
    assert caught.value.executed is None
    assert now() - began == pytest.approx(15 + 5, abs=0.001)
    await harness.close()


@virtual_time
async def test_a_client_that_has_vanished_is_noticed_and_its_handlers_are_cancelled() -> None:
    harness = Harness("mem")
    service, stub, client = await begin(harness, keepalive_s=None)
    calling = asyncio.create_task(stub.one(Step.WAIT))
    await service.event_log.until("waiting")
    cast(Any, connection_of(client).session.link).pause_reading()
    began = now()
    await service.event_log.until("cancelled")
    assert now() - began == pytest.approx(60 + 20, abs=0.001)
    await asyncio.wait([calling])
    await harness.close()


@virtual_time
async def test_quiet_connections_live_on_as_long_as_pings_are_answered() -> None:
    harness = Harness("mem")
    service, stub, client = await begin(harness)
    waiting = asyncio.create_task(stub.one(Step.WAIT))
    await service.event_log.until("waiting")
    connection = connection_of(client)
    await asyncio.sleep(3600)
    assert connection_of(client) is connection
    load = connection.session.peer_load
    assert (load["running"], load["draining"]) == (1, False)
    service.gate.set()
    assert await waiting == 3
    await harness.close()


@virtual_time
async def test_a_client_that_pings_too_often_is_disconnected_with_the_reason() -> None:
    harness = Harness("mem")
    service, stub, client = await begin(harness, keepalive_s=None)
    waiting = asyncio.create_task(stub.one(Step.WAIT))
    await service.event_log.until("waiting")
    session = connection_of(client).session
    for _ in range(12):
        session.beat()
        await asyncio.sleep(0.2)
    with pytest.raises(RpcError, match="too many pings: the minimum interval between pings is 1 s"):
        await waiting
    await service.event_log.until("cancelled")
    await harness.close()


@pytest.mark.parametrize("least_s", [1.0, 5.0])
def test_keepalive_respects_the_servers_minimum_interval(least_s: float) -> None:
    @virtual_time
    async def scenario() -> None:
        harness = Harness("mem")
        service = Service()
        server = await harness.serve(service, limits=limits(min_ping_interval_s=least_s))
        options = ConnectionOptions(keepalive_s=0.2, keepalive_timeout_s=0.2)
        client = harness.connect(server, options=options, timeout_s=None)
        waiting = asyncio.create_task(client.stub(Contract).one(Step.WAIT))
        await service.event_log.until("waiting")
        connection = connection_of(client)
        await asyncio.sleep(600)
        assert connection_of(client) is connection
        began = now()
        server_link(harness).pause_reading()
        with pytest.raises(RpcError, match="no data from the peer"):
            await waiting
        assert now() - began < 2 * least_s + 1
        await harness.close()

    scenario()


@pytest.mark.parametrize(("heartbeat_s", "max_missed_heartbeats"), [(0.2, 3), (0.5, 2), (0.9, 3)])
def test_heartbeats_respect_the_servers_minimum_interval(
    heartbeat_s: float, max_missed_heartbeats: int
) -> None:
    @virtual_time
    async def scenario() -> None:
        harness, events = Harness("mem"), list[str]()
        server = await harness.serve(Service())
        cluster = ClusterOptions(
            heartbeat_s=heartbeat_s,
            max_missed_heartbeats=max_missed_heartbeats,
            on_event=lambda event: events.append(event.kind.name),
        )
        stub = harness.connect(server, cluster=cluster).stub(Contract)
        await stub.nothing()
        (link,) = (connection.session.link for connection in server._connections)
        await asyncio.sleep(300)
        assert [connection.session.link for connection in server._connections] == [link]
        assert events == ["ADDED", "UP"]
        server_link(harness).pause_reading()
        await until_virtual(lambda: "DOWN" in events, 5)
        await harness.close()

    scenario()


async def until_virtual(holds: Callable[[], object], limit_s: float) -> None:
    """Let virtual time pass until it holds."""
    async with asyncio.timeout(limit_s):
        while not holds():
            await asyncio.sleep(0.01)


@virtual_time
async def test_a_round_trip_can_be_measured_and_fails_when_the_link_is_gone() -> None:
    harness = Harness("mem")
    _, stub, client = await begin(harness)
    await stub.nothing()
    session = connection_of(client).session
    assert await session.ping() == 0
    server_link(harness).pause_reading()
    pinging = asyncio.create_task(session.ping())
    await asyncio.sleep(0)
    await client.close()
    with pytest.raises(ConnectionError):
        await pinging
    with pytest.raises(ConnectionError):
        await session.ping()
    await harness.close()


# ---------------------------------------------------------------------------------------------- idle and old


@virtual_time
async def test_an_unused_connection_is_closed_and_opened_again_by_the_next_call() -> None:
    harness = Harness("mem")
    service, stub, _ = await begin(harness, idle_s=100)
    await stub.nothing()
    await asyncio.sleep(90)
    await stub.nothing()
    await asyncio.sleep(90)
    assert harness.servers[0].connections == 1
    await asyncio.sleep(30)
    assert harness.servers[0].connections == 0
    await stub.nothing()
    waiting = asyncio.create_task(stub.one(Step.WAIT))
    await asyncio.sleep(1000)
    assert not waiting.done()
    service.gate.set()
    assert await waiting == 3
    await harness.close()


@virtual_time
async def test_one_way_calls_keep_a_connection_from_being_idle() -> None:
    harness = Harness("mem")
    _, stub, client = await begin(harness, idle_s=100)
    await stub.tell("x")
    connection = connection_of(client)
    for _ in range(10):
        await asyncio.sleep(60)
        await stub.tell("x")
    assert connection_of(client) is connection
    await harness.close()


@virtual_time
async def test_a_server_closes_idle_connections() -> None:
    harness = Harness("mem")
    _, stub, _ = await begin(harness, {"idle_s": 50}, idle_s=None)
    await stub.nothing()
    await asyncio.sleep(45)
    assert harness.servers[0].connections == 1
    await asyncio.sleep(10)
    assert harness.servers[0].connections == 0
    await stub.nothing()
    await harness.close()


@pytest.mark.parametrize("side", ["client", "server"])
def test_an_old_connection_is_replaced_while_its_calls_end_on_it(side: str) -> None:
    @virtual_time
    async def scenario() -> None:
        harness = Harness("mem")
        if side == "client":
            service, stub, client = await begin(harness, max_age_s=100)
        else:
            service, stub, client = await begin(harness, {"max_age_s": 100})
        waiting = asyncio.create_task(stub.one(Step.WAIT))
        await service.event_log.until("waiting")
        old = connection_of(client)
        await asyncio.sleep(115)
        await stub.nothing()
        assert connection_of(client) is not old
        assert harness.servers[0].connections == 2
        service.gate.set()
        assert await waiting == 3
        await asyncio.sleep(0.1)
        assert harness.servers[0].connections == 1
        assert old.session.closed
        await harness.close()

    scenario()


@pytest.mark.usefixtures("small_heap")
@virtual_time
async def test_lost_connections_are_freed_before_their_maximum_age() -> None:
    harness = Harness("mem")
    _, stub, client = await begin(harness, max_age_s=3600)
    for _ in range(10):
        await stub.nothing()
        server_link(harness).abort()
        await asyncio.sleep(1)
    await stub.nothing()
    gc.collect()
    kind = type(connection_of(client))
    assert sum(type(each) is kind for each in gc.get_objects()) <= 2
    await harness.close()


# ---------------------------------------------------------------------------------------------- the end of a server


@virtual_time
async def test_a_drain_ends_with_the_last_call() -> None:
    harness = Harness("mem")
    service, stub, _ = await begin(harness)
    waiting = asyncio.create_task(stub.one(Step.WAIT))
    await service.event_log.until("waiting")
    asyncio.get_running_loop().call_later(7, service.gate.set)
    await harness.servers[0].drain(60)
    assert now() == pytest.approx(7, abs=0.1)
    assert await waiting == 3
    await harness.close()


@pytest.mark.parametrize("ending", ["error_of_the_source", "cancelled", "wrong_item", "deadline"])
def test_a_drain_ends_however_the_last_call_does(ending: str) -> None:
    @virtual_time
    async def scenario() -> None:
        harness = Harness("mem")
        service, stub, client = await begin(harness)
        go_on = asyncio.Event()

        async def source() -> AsyncIterator[int]:
            yield 1
            yield 2
            await go_on.wait()
            raise ZeroDivisionError

        async def wrong_items() -> None:
            async for _ in stub.wrong_items():
                await go_on.wait()

        timed = cast(Any, stub).with_options(timeout_s=5 if ending == "deadline" else None)
        calling = asyncio.create_task(
            wrong_items() if ending == "wrong_item" else timed.into(Step.WAIT, source())
        )
        await until(lambda: in_flight(client))
        await asyncio.sleep(1)
        draining = asyncio.create_task(harness.servers[0].drain(60))
        await asyncio.sleep(1)
        if ending == "cancelled":
            calling.cancel()
        elif ending != "deadline":
            go_on.set()
        await draining
        assert now() == pytest.approx(5 if ending == "deadline" else 2, abs=0.01)
        await asyncio.wait([calling])
        assert calling.cancelled() or calling.exception()
        await harness.close()

    scenario()


@virtual_time
async def test_a_drain_cuts_off_at_the_end_of_the_grace() -> None:
    harness = Harness("mem")
    service, stub, _ = await begin(harness)
    waiting = asyncio.create_task(stub.one(Step.WAIT))
    await stub.tell_slowly("never")
    await service.event_log.until("waiting", 2)
    await harness.servers[0].drain(7)
    assert now() == pytest.approx(7, abs=0.1)
    assert service.event_log.counts["cancelled"] == 2
    assert harness.servers[0].running == 0
    with pytest.raises(RpcError) as caught:
        await waiting
    assert caught.value.code is Code.UNAVAILABLE
    await harness.close()


@virtual_time
async def test_cancelling_a_drain_ends_it_at_once() -> None:
    harness = Harness("mem")
    service, stub, _ = await begin(harness)
    waiting = asyncio.create_task(stub.one(Step.WAIT))
    await service.event_log.until("waiting")
    draining = asyncio.create_task(harness.servers[0].drain(60))
    await asyncio.sleep(1)
    draining.cancel()
    await asyncio.wait([draining])
    await harness.servers[0].wait_closed()
    assert now() < 3
    await asyncio.wait([waiting])
    await harness.close()


@virtual_time
async def test_a_handler_that_does_not_end_does_not_hold_up_the_server_forever() -> None:
    harness = Harness("mem")
    service, stub, _ = await begin(harness)
    waiting = asyncio.create_task(stub.clean_up_slowly())
    await service.event_log.until("waiting")
    await harness.servers[0].drain(5)
    assert now() == pytest.approx(6, abs=0.1)
    assert harness.servers[0].running == 1
    service.cleanup_gate.set()
    await service.event_log.until("cleaned up")
    await asyncio.wait([waiting])
    await harness.close()


@virtual_time
async def test_a_peer_that_reads_nothing_does_not_hold_up_the_end() -> None:
    harness = Harness("mem")
    _, stub, client = await begin(harness, keepalive_s=None)
    await stub.nothing()
    cast(Any, connection_of(client).session.link).pause_reading()
    link = server_link(harness)
    reading = asyncio.create_task(stub.blob(bytes(10_000_000)))
    await until(link.get_write_buffer_size)
    await harness.servers[0].drain(3)
    assert now() < 5
    await asyncio.sleep(10)
    assert link.get_write_buffer_size() == 0
    assert link.is_closing()
    await client.close()
    await asyncio.wait([reading])
    await harness.close()


@virtual_time
async def test_a_stalled_message_closes_its_connection_and_releases_its_memory() -> None:
    harness = Harness("mem")
    _, stub, client = await begin(harness)
    await stub.nothing()
    link = connection_of(client).session.link
    budget = harness.servers[0]._resources.budget
    link.write(frame(CHUNK, 0, 0, 99, 4_000_000, bytes(200_000)))
    await asyncio.sleep(20)
    assert budget.used == 200_000
    link.write(frame(CHUNK, 0, 0, 99, 4_000_000, bytes(200_000)))  # progress extends the timeout
    await asyncio.sleep(20)
    assert budget.used == 400_000
    assert not connection_of(client).session.closed
    old = connection_of(client)
    await asyncio.sleep(15)
    assert old.session.closed
    assert budget.used == 0
    await stub.nothing()  # over a new connection
    await harness.close()
