"""The built-in registry sends changes to watchers that accept them, and complete lists to the others."""

import asyncio
import contextlib
import cProfile
import random

import pytest

import rpcfw
from rpcfw import naming
from rpcfw._cli.output import CommandError
from rpcfw._cli.serve.registry import _bounds
from rpcfw.naming import NameServer, NameService
from rpcfw.naming.interface import ACCEPTS_CHANGES
from rpcfw.registry import Registration
from rpcfw.testing._registry.places import ORDERS, registration
from rpcfw.testing.memory import in_memory
from rpcfw.transport import MemoryTransport
from tests.naming.test_server import ports, text, watching
from tests.support.virtual_time import virtual_time


@contextlib.asynccontextmanager
async def server_and_registry():
    transports = {"mem": MemoryTransport()}
    server = NameServer(lease_s=3600, settling_s=0)
    async with rpcfw.serve(server, listen="mem://registry", transports=transports):
        registry = naming.NamingRegistry("mem://registry", transports=transports)
        try:
            yield server, registry
        finally:
            await registry.close()
            await server.end()


@virtual_time
async def test_only_a_watcher_that_asks_receives_changes():
    async with in_memory(NameServer()) as client:
        stub = client.stub(NameService)
        asking = rpcfw.with_options(stub, metadata={ACCEPTS_CHANGES: "1"})
        await stub.register("a", 1, [text(1), text(2), text(3)], [])
        async with watching(stub, ORDERS) as lists, watching(asking, ORDERS) as changes:
            assert ports(await anext(lists)) == ports(await anext(changes)) == [1, 2, 3]
            await stub.register("a", 2, [text(2), text(3), text(4)], [])
            whole, change = await anext(lists), await anext(changes)
    assert (ports(whole), whole.removed) == ([2, 3, 4], None)
    assert (ports(change), change.removed) == ([4], ["tcp://127.0.0.1:1"])


@virtual_time
async def test_a_watcher_follows_small_and_large_changes():
    rng = random.Random(1)
    listed = {}
    async with server_and_registry() as (server, registry), watching(registry, ORDERS) as snapshots:
        seen = await anext(snapshots)
        for number in range(100):
            for _ in range(rng.choice([1, 1, 2, 20])):
                port = rng.randint(1, 6)
                listed[port] = rng.choice([[], [registration(port)], [registration(port, zone="b")]])
                await server.register(
                    str(port), number, [each.to_json().decode() for each in listed[port]], []
                )
            expected = {each for entries in listed.values() for each in entries}
            if seen != expected:
                seen = await asyncio.wait_for(anext(snapshots), 5)
            assert seen == expected


@pytest.mark.parametrize("subset", [None, 20])
@virtual_time
async def test_the_cost_of_a_change_does_not_depend_on_the_number_of_instances(subset):
    @rpcfw.service(ORDERS)
    class Orders:
        async def get(self) -> None: ...

    def datagram_entry(port):  # it needs no listener, and has no heartbeats
        return Registration(ORDERS, rpcfw.Endpoint("udp", "127.0.0.1", port)).to_json().decode()

    async def function_calls(count):
        cluster = rpcfw.ClusterOptions(subset=subset)
        async with (
            server_and_registry() as (server, registry),
            rpcfw.connect(registry, cluster=cluster) as client,
        ):
            await server.register("fleet", 1, [datagram_entry(2 + port) for port in range(count)], [])
            await client.ready(Orders)
            with cProfile.Profile() as profile:
                await server.register("new", 1, [datagram_entry(1)], [])
                await asyncio.sleep(0.1)
            assert len(client._cluster.watch(ORDERS).listed) == count + 1
        return sum(function.callcount for function in profile.getstats())

    few = await function_calls(30)
    assert await function_calls(1000) < few + 500


def test_the_command_line_sets_limits():
    expected = naming.RegistryLimits(max_per_service=15_000, per_client=0.5)
    assert _bounds(["max_per_service=15000", "per_client=0.5"]) == expected


@pytest.mark.parametrize(
    ("limit", "message"),
    [
        ("instances=5", "must be one of max_registrations, "),
        ("max_names", "expected a number, as in max_names=2000"),
        ("max_names=0", "must be at least 1"),
    ],
)
def test_an_invalid_limit_is_explained(limit, message):
    with pytest.raises(CommandError, match=message):
        _bounds([limit])
