"""A cluster client that is closed or dropped stops its background work."""

import asyncio
import gc

import pytest

import rpcfw
from rpcfw.middleware import Broadcast
from tests.client.cluster.fleet import Desk, Fleet
from tests.client.cluster.listing import SlowTransport
from tests.support.harness import QUIET
from tests.support.virtual_time import virtual_time, wakeups_within


@pytest.mark.parametrize("open_for_s", [0.01, 5], ids=["while first calls wait", "later"])
@virtual_time
async def test_a_closed_client_leaves_no_timer(open_for_s):
    transports = {"mem": SlowTransport()}
    async with (
        rpcfw.serve(Desk("a"), listen="mem://a", transports=transports, limits=QUIET),
        rpcfw.connect("mem://a", "mem://slow", transports=transports) as client,
    ):
        client.watch(Desk)
        await asyncio.sleep(open_for_s)
    assert await wakeups_within(60) == 0


@pytest.mark.parametrize("iterations", range(1, 8))
@virtual_time
async def test_a_shielded_close_finishes_if_its_caller_is_cancelled(iterations):
    async with Fleet() as fleet:
        await fleet.open("a", "b")
        client = fleet.connect()
        await client.stub(Desk).who()
        closing = asyncio.shield(client.close())
        for _ in range(iterations):
            await asyncio.sleep(0)
        assert closing.cancel()
        await asyncio.sleep(1)
        assert [server.connections for server in fleet.servers.values()] == [0, 0]


@virtual_time
async def test_a_cleanup_hook_can_close_its_own_client():
    @rpcfw.service("tests.Listener")
    class Listener:
        async def notify(self) -> None: ...

        @rpcfw.on_release
        async def released(self):
            await client.close()
            closed.set()

    @rpcfw.service("tests.Publisher")
    class Publisher:
        async def subscribe(self, listener: rpcfw.Ref[Listener]) -> None:
            await asyncio.sleep(1)
            rpcfw.release(listener)

    closed = asyncio.Event()
    async with Fleet() as fleet:
        await fleet.harness.serve(Publisher(), listen="mem://a")
        client = rpcfw.connect("mem://a", transports=fleet.harness.transports, cluster=rpcfw.ClusterOptions())
        await client.stub(Publisher).subscribe(Listener())
        await asyncio.wait_for(closed.wait(), 5)


@virtual_time
async def test_closing_the_client_fails_a_broadcast_that_waits_for_its_nodes():
    transports = {"mem": SlowTransport()}
    async with rpcfw.connect(
        "mem://slow", "mem://down", transports=transports, middleware=[Broadcast(result="all")]
    ) as client:
        call = asyncio.ensure_future(client.stub(Desk).who())
        await asyncio.sleep(0.1)
    with pytest.raises(rpcfw.RpcError) as raised:
        await call
    assert raised.value.executed is False
    assert "mem://" not in raised.value.message, "the nodes are not the cause"


@pytest.mark.usefixtures("small_heap")
@virtual_time
async def test_a_dropped_client_stays_connected_until_its_last_call_ends():
    async with Fleet() as fleet:
        await fleet.start("a", "idle")
        fleet.desks["a"].gate.clear()
        client = rpcfw.connect(
            "mem://a", "mem://idle?weight=0", transports=fleet.harness.transports, retry=None
        )
        call = asyncio.ensure_future(client.stub(Desk).who())
        await asyncio.sleep(0.1)
        with pytest.warns(ResourceWarning, match="unclosed"):  # noqa: PT031  # either line may finalize it
            del client
            gc.collect()
        await asyncio.sleep(4)
        fleet.desks["a"].gate.set()
        assert await call == "a"
        await asyncio.sleep(10)  # `virtual_time` checks that the client's tasks have ended
