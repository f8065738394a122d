"""When a healthy server closes a connection, no node is marked as down and no call fails."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any

import pytest

import rpcfw
from rpcfw import ConnectionLimits
from rpcfw._client.cluster.events import ClusterEvent, EventKind
from rpcfw._client.cluster.options import ClusterOptions
from rpcfw._protocols.native.client.options import ConnectionOptions
from rpcfw.balancer import RoundRobin
from rpcfw.registry import MemoryRegistry
from tests.client.cluster.fleet import Desk
from tests.support.harness import Harness, limits
from tests.support.virtual_time import virtual_time

GOODBYES: dict[str, tuple[dict[str, Any], ConnectionOptions]] = {
    "the server's idle limit": ({"idle_s": 60.0}, ConnectionOptions()),
    "the server's age limit": ({"max_age_s": 60.0}, ConnectionOptions()),
    "the client's age limit": ({}, ConnectionOptions(max_age_s=60.0)),
}


@pytest.mark.slow_cases
@pytest.mark.parametrize("goodbye", GOODBYES)
def test_goaway_from_a_healthy_server_is_not_a_failure(goodbye: str) -> None:
    @virtual_time
    async def scenario() -> None:
        its, options = GOODBYES[goodbye]
        harness, events = Harness("mem"), list[ClusterEvent]()
        servers = [await harness.serve(Desk(name), limits=limits(**its)) for name in "abc"]
        client = harness.connect(*servers, options=options, cluster=ClusterOptions(on_event=events.append))
        desk = client.stub(Desk)
        await client.ready(Desk, nodes=3)
        connections = [channel.connections for channel in client.channels]
        for _ in range(200):
            await asyncio.sleep(1.7)
            if "idle" not in goodbye:
                await desk.who()
        assert all(channel.connections not in connections for channel in client.channels), (
            "each was replaced, or this would show nothing"
        )
        assert {event.kind for event in events} == {EventKind.ADDED, EventKind.UP}
        assert len(events) == 6
        assert await asyncio.gather(*(desk.who() for _ in range(10)))
        await harness.close()

    scenario()


@virtual_time
async def test_calls_during_a_goaway_wait_for_the_next_connection() -> None:
    harness, failed = Harness("mem"), list[str]()
    servers = [await harness.serve(Desk(name), limits=limits(idle_s=5.0)) for name in "ab"]
    client = harness.connect(*servers, middleware=[], cluster=ClusterOptions(on_event=lambda event: None))
    desk = client.stub(Desk)
    await client.ready(Desk, nodes=2)
    for server in servers:
        for connection in list(server._connections):
            connection.send_away("the connection was idle for too long; connect again when needed")
    for _ in range(50):
        try:
            await desk.who()
        except rpcfw.RpcError as error:
            failed.append(str(error))
        await asyncio.sleep(0)
    assert failed == []
    await harness.close()


@virtual_time
async def test_a_server_that_sends_goaway_and_exits_is_down_with_both_reasons() -> None:
    harness, events = Harness("mem"), list[ClusterEvent]()
    servers = [await harness.serve(Desk(name)) for name in "ab"]
    client = harness.connect(*servers, cluster=ClusterOptions(on_event=events.append))
    await client.ready(Desk, nodes=2)
    address = servers[0].endpoint.address
    await servers[0].drain()
    await asyncio.sleep(0.5)
    (down,) = [event for event in events if event.kind is EventKind.DOWN]
    assert down.endpoint == address
    assert down.reason.startswith("the server is shutting down; ")
    await harness.close()


@pytest.mark.parametrize("end", ["drained", "removed"])
def test_calls_queued_at_a_draining_node_move_to_another(end: str) -> None:
    @virtual_time
    async def scenario() -> None:
        harness, desks = Harness("mem"), [Desk("a"), Desk("b")]
        registry, its = MemoryRegistry(), limits(connection=ConnectionLimits(max_streams=2))
        servers = [await harness.serve(desk, limits=its) for desk in desks]
        client = rpcfw.connect(
            registry, transports=harness.transports, middleware=[], balancer=RoundRobin(), timeout_s=None
        )
        harness.clients.append(client)
        async with rpcfw.register(servers[0], registry), rpcfw.register(servers[1], registry) as last:
            await client.ready(Desk, nodes=2)
            for desk in desks:
                desk.gate.clear()
            # with a route, a call leaves the fast path
            stubs = [client.stub(Desk).with_options(route=rpcfw.CallRoute()) for _ in range(20)]  # type: ignore[attr-defined]
            calls = [asyncio.create_task(stub.who()) for stub in stubs]
            await asyncio.sleep(0.1)
            if end == "drained":
                leaving = asyncio.create_task(servers[1].drain())
            else:
                leaving = asyncio.create_task(last.__aexit__(None, None, None))
                await asyncio.sleep(ClusterOptions().stale_node_grace_s)
            await asyncio.sleep(0.1)
            for desk in desks:
                desk.gate.set()
            assert Counter(await asyncio.gather(*calls)) == {"a": 18, "b": 2}
            await leaving
        await harness.close()
        await registry.close()

    scenario()
