"""When a client keeps its measurements of a node, and when they would be misleading."""

import asyncio

import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw.testing import simulate
from tests.client.cluster.fleet import Desk, Fleet
from tests.client.cluster.simulated import Named, compute, on_client, start, url
from tests.client.cluster.test_fallbacks import BREAKER, fail_twice
from tests.support.virtual_time import virtual_time


@virtual_time
async def test_a_breaker_stays_open_after_a_reconnection_but_not_after_a_restart():
    async with Fleet() as fleet:
        await fleet.open("a")
        stub = fleet.connect(cluster={"breaker": BREAKER}, retry=None).stub(Desk)
        await fail_twice(stub, fleet.desks["a"])
        fleet.break_link("a")
        await asyncio.sleep(2)
        with pytest.raises(RpcError, match="circuit breaker"):
            await stub.who()
        await fleet.crash("a")
        await fleet.start("a")
        await asyncio.sleep(2)
        assert await stub.who() == "a"


def test_the_latency_of_a_node_includes_slow_calls_but_not_a_pause_of_the_client():
    async def scenario(simulation):
        await start(simulation, "a")

        async def program():
            async with rpcfw.connect(url("a"), cluster=rpcfw.ClusterOptions()) as client:
                stub = client.stub(Named)
                await stub.name()
                await stub.name(delay_s=0.5)
                (node,) = client.nodes
                assert node.statistics.peak_s == pytest.approx(0.5, abs=0.05)
                call = asyncio.ensure_future(stub.name(delay_s=3.5))
                await asyncio.sleep(0.1)
                await compute(simulation, 3)
                await call
                assert node.statistics.peak_s == pytest.approx(0.5, abs=0.05)

        await on_client(simulation, program)

    simulate(scenario, 1)


class Gate:
    """Holds each attempt after its node is selected, as a transaction does while it logs a step."""

    def __init__(self):
        self.admits = asyncio.Queue()

    def __call__(self, handler):
        return handler

    async def send_to_node(self, send, address, call):
        sends = await self.admits.get()
        if not sends:
            raise RpcError(Code.ABORTED, "not logged")
        return [await send(call) for _ in range(sends)][-1]


@pytest.mark.parametrize("sends", [0, 1, 2])
@virtual_time
async def test_a_call_that_waits_after_its_node_is_selected_counts_once_as_in_flight(sends):
    async with Fleet() as fleet:
        await fleet.open("a")
        fleet.desks["a"].gate.clear()
        gate, route = Gate(), rpcfw.CallRoute()
        client = fleet.connect(middleware=[gate])
        call = asyncio.gather(client.stub(Desk).with_options(route=route).who(), return_exceptions=True)
        await asyncio.sleep(1)
        (node,) = client.nodes
        assert node.in_flight == 1
        gate.admits.put_nowait(sends)
        await asyncio.sleep(1)
        assert node.in_flight == (1 if sends else 0)
        fleet.desks["a"].gate.set()
        (outcome,) = await call
        assert (outcome == "a") == bool(sends)
        assert node.in_flight == 0
        assert route.tried == ["mem://a"]
