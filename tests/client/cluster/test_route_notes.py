"""The notes that a route records about the chosen node."""

from __future__ import annotations

import rpcfw
from rpcfw._core.call_route import CallRoute
from rpcfw.transport import MemoryTransport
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
