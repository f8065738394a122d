"""A cluster client that is closed or dropped stops its background work."""

import asyncio
import gc

import pytest

import rpcfw
import rpcfw.blocking
from rpcfw.config import TrafficRules
from rpcfw.middleware import Broadcast
from rpcfw.registry import Registration, StaticRegistry
from tests.client.cluster.fleet import Desk, Fleet
from tests.client.cluster.listing import SlowTransport
from tests.config.rules.fleet import Store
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


async def cancel_every_await(work, after):
    """Let a coroutine run for some iterations, and then cancel it as an anyio scope does, until it has ended."""
    task = asyncio.ensure_future(work)
    for _ in range(after):
        await asyncio.sleep(0)
    while task.cancel():
        await asyncio.sleep(0)


@pytest.mark.parametrize("iterations", range(1, 16))
@pytest.mark.parametrize("urls", [("mem://a",), ("mem://a", "mem://b"), ()], ids=str)
@virtual_time
async def test_a_cancelled_close_leaves_no_connection_and_no_task(urls, iterations):
    async with Fleet() as fleet:
        await fleet.open("a", "b")
        tasks, rules = asyncio.all_tasks(), TrafficRules(store := Store())
        if urls:
            client = rpcfw.connect(*urls, transports=fleet.harness.transports, rules=rules)
        else:
            client = fleet.connect(rules=rules)
        await client.stub(Desk).who()
        await cancel_every_await(client.close(), after=iterations)
        await asyncio.sleep(1)
        assert [server.connections for server in fleet.servers.values()] == [0, 0]
        assert not store.watchers
        assert asyncio.all_tasks() <= tasks


@virtual_time
async def test_a_cancellation_does_not_interrupt_the_close_of_the_clients_own_registry(monkeypatch):
    steps = []

    async def close_slowly(_):
        steps.append("began")
        await asyncio.sleep(2)
        steps.append("ended")

    monkeypatch.setattr(StaticRegistry, "close", close_slowly)
    client = rpcfw.connect("static://127.0.0.1:7000")
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(client.close(), 1)
    await client.close()
    assert steps == ["began", "ended"]


@virtual_time
async def test_the_watch_of_a_registry_can_close_its_client():
    class Closing(StaticRegistry):
        async def watch(self, service):
            yield frozenset([Registration(service, rpcfw.Endpoint.parse("mem://a"))])
            await asyncio.sleep(1)
            await client.close()

    async with Fleet() as fleet:
        await fleet.start("a")
        client = rpcfw.connect(Closing(["mem://a"]), transports=fleet.harness.transports)
        await client.stub(Desk).who()
        await asyncio.sleep(2)
        assert fleet.servers["a"].connections == 0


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


def test_a_close_that_the_end_of_the_program_cancels_logs_no_destroyed_task(caplog):
    @rpcfw.service
    class Clock:
        async def tick(self) -> None: ...

    async def call_and_close(address, called):
        async with rpcfw.connect(f"static://{address}") as client:
            await client.stub(Clock).tick()
            called.set()

    async def main(address):
        called = asyncio.Event()
        closing = asyncio.create_task(call_and_close(address, called))
        await called.wait()
        assert not closing.done()

    with rpcfw.blocking.serve(Clock(), listen="tcp://127.0.0.1:0") as server:
        asyncio.run(main(server.endpoint.address.removeprefix("tcp://")))
        gc.collect()
    assert "destroyed" not in caplog.text
