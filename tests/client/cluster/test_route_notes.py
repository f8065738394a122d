"""The notes that a route records about the chosen node."""

from __future__ import annotations

import rpcfw
from rpcfw._core.call_route import CallRoute
from rpcfw.breaker import ConsecutiveFailures
from rpcfw.transport import MemoryTransport
from tests.client.cluster.fleet import Desk, Fleet
from tests.client.cluster.test_redirects import First
from tests.support.harness import QUIET
from tests.support.virtual_time import virtual_time


@rpcfw.service("tests.Clock")
class Clock:
    async def tick(self) -> int:
        return 1


@virtual_time
async def test_an_unmeasured_latency_is_not_shown_as_a_number() -> None:
    transports = {"mem": MemoryTransport()}
    server = rpcfw.serve(Clock(), listen="mem://x", transports=transports, limits=QUIET)
    client = rpcfw.connect("mem://x", transports=transports, cluster=rpcfw.ClusterOptions())
    async with server, client:
        await client.ready(Clock)
        route = CallRoute()
        assert await rpcfw.with_options(client.stub(Clock), route=route).tick() == 1
    notes = [note.what for note in route.notes if note.who == "balancer"]
    assert notes == ["mem://x: only candidate; 0 in flight, latency not measured yet"]


@virtual_time
async def test_a_route_notes_the_untried_nodes_of_a_retry_and_the_open_breakers() -> None:
    async with Fleet() as fleet:
        await fleet.open("a", "b")
        fleet.desks["a"].fails = True
        client = fleet.connect(balancer=First(), cluster={"breaker": lambda: ConsecutiveFailures(2)})
        await client.ready(Desk, nodes=2)
        decisions = []
        for _ in range(3):
            route = CallRoute()
            assert await rpcfw.with_options(client.stub(Desk), route=route).who() == "b"
            decisions.append([note.what for note in route.notes if note.who in ("cluster", "breaker")])
    assert decisions == [["preferring untried nodes: 1 of 2"], ["open for mem://a"], ["open for mem://a"]]
