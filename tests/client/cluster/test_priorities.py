"""Servers with a higher SRV priority number are fallbacks for those with the lowest."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

import rpcfw
from examples.ports import free_port
from rpcfw import Client, ClusterOptions, Endpoint
from rpcfw._client.cluster.events import EventKind
from rpcfw.middleware import Broadcast
from rpcfw.registry import MemoryRegistry, MemoryStore, Registration
from tests.client.cluster.fleet import Desk, Fleet
from tests.client.cluster.simulated import Named, on_client, start, url
from tests.registry.name_server import own_name_server
from tests.registry.servers import Relay
from tests.support.harness import until
from tests.support.virtual_time import virtual_time

PATIENCE_S = 20.0


async def until_answered_by(client: Client, name: str) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while await client.stub(Desk).who() != name:
            await asyncio.sleep(0.01)


async def test_the_next_srv_priority_takes_calls_while_the_first_is_unavailable() -> None:
    port = free_port()
    async with own_name_server() as names, rpcfw.serve(Desk("second")) as second:
        await names.serve(
            [
                ("a.test", "A", "127.0.0.1"),
                ("_desk._tcp.test", "SRV", f"10 1 {port} a.test."),
                ("_desk._tcp.test", "SRV", f"20 1 {second.endpoint.port} a.test."),
            ]
        )
        async with rpcfw.connect(f"dns://127.0.0.1:{names.port}/_desk._tcp.test") as client:
            assert await client.stub(Desk).who() == "second"
            async with rpcfw.serve(Desk("first"), listen=f"tcp://127.0.0.1:{port}"):
                await until_answered_by(client, "first")
                assert set(await asyncio.gather(*(client.stub(Desk).who() for _ in range(20)))) == {"first"}
            assert await client.stub(Desk).who() == "second"


class Ranked(MemoryRegistry):
    """Lists endpoints by priority."""

    def __init__(self, *priorities: tuple[Endpoint, int]) -> None:
        super().__init__(MemoryStore())
        self._listed = frozenset(
            Registration("tests.Desk", endpoint, priority=priority) for endpoint, priority in priorities
        )

    async def watch(self, service: str) -> AsyncIterator[frozenset[Registration]]:
        yield self._listed
        await asyncio.get_running_loop().create_future()


async def test_the_first_call_waits_for_the_preferred_server_though_another_is_there_earlier() -> None:
    up: list[str] = []
    options = ClusterOptions(
        attempt_s=PATIENCE_S,
        wait_s=PATIENCE_S,
        on_event=lambda event: up.append(event.endpoint) if event.kind is EventKind.UP else None,
    )
    async with rpcfw.serve(Desk("first")) as first, rpcfw.serve(Desk("second")) as second:
        relay = Relay(first.endpoint.port)
        await relay.open()
        relay.passes.clear()
        slow = Endpoint("tcp", "127.0.0.1", relay.port)
        async with rpcfw.connect(Ranked((second.endpoint, 2), (slow, 1)), cluster=options) as client:
            call = asyncio.create_task(client.stub(Desk).who())
            await until(lambda: up == [second.endpoint.address])
            relay.passes.set()
            assert await call == "first"
        await relay.cut()


async def test_the_first_call_waits_for_a_distant_preferred_server_although_another_one_is_down(simulation):
    await start(simulation, "preferred", 0.1)
    await start(simulation, "standby")

    async def program():
        priorities = {url("preferred"): 1, "tcp://standby:1": 1, url("standby"): 2}
        registry = Ranked(*((Endpoint.parse(address), priority) for address, priority in priorities.items()))
        async with rpcfw.connect(registry) as client:
            return await client.stub(Named).name()

    assert await on_client(simulation, program) == "preferred"


async def test_a_broadcast_goes_to_the_servers_that_take_calls() -> None:
    async with rpcfw.serve(Desk("a")) as a, rpcfw.serve(Desk("b")) as b, rpcfw.serve(Desk("spare")) as spare:
        registry = Ranked((a.endpoint, 1), (b.endpoint, 1), (spare.endpoint, 2))
        async with rpcfw.connect(registry, middleware=[Broadcast(result="all")]) as client:
            answers: Any = await client.stub(Desk).who()
            assert sorted(answers.values()) == ["a", "b"]


@virtual_time
async def test_a_broadcast_only_moves_to_the_next_priority_if_that_is_reachable():
    registry = Ranked((Endpoint("mem", "preferred"), 1), (Endpoint("mem", "spare"), 2))
    async with (
        Fleet() as fleet,
        rpcfw.connect(
            registry, transports=fleet.harness.transports, middleware=[Broadcast(result="all")]
        ) as client,
    ):
        with pytest.raises(rpcfw.RpcError, match="failed at 1 of 1 nodes: mem://preferred"):
            await client.stub(Desk).who()
        await fleet.start("spare")
        await asyncio.sleep(1)
        assert await client.stub(Desk).who() == {"mem://spare": "spare"}


async def test_a_subset_holds_servers_of_each_priority() -> None:
    async with (
        rpcfw.serve(Desk("first")) as first,
        rpcfw.serve(Desk("spare"), listen=["tcp://127.0.0.1:0"] * 29) as spare,
    ):
        registry = Ranked(*((endpoint, 2) for endpoint in spare.endpoints), (first.endpoint, 1))
        async with rpcfw.connect(registry, cluster=ClusterOptions(subset=1)) as client:
            assert await client.stub(Desk).who() == "first"
            assert len(client.nodes) == 2
