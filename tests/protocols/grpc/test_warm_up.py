"""A gRPC server reports no uptime, so it warms up from the moment at which a client first reaches it."""

import asyncio
import contextlib

import pytest

import rpcfw
from rpcfw.grpc import Grpc
from rpcfw.registry import MemoryRegistry, Registration
from rpcfw.transport import default_transports
from tests.protocols.grpc.service import Lab
from tests.support.harness import limits
from tests.support.virtual_time import virtual_time


class Fleet:
    """A client of a registry, and the servers that a test starts."""

    def __init__(self, stack):
        self.enter = stack.enter_async_context
        self.registry, self.transports = MemoryRegistry(), default_transports()
        cluster = rpcfw.ClusterOptions(warm_up_s=100)
        self.client = rpcfw.connect(self.registry, transports=self.transports, cluster=cluster)

    async def start(self, name, **changes):
        options = {"transports": self.transports, "protocols": [Grpc()], "limits": limits(**changes)}
        return await self.enter(rpcfw.serve(Lab(), listen=f"mem://{name}", **options))

    async def register(self, name):
        endpoint = rpcfw.Endpoint.parse(f"mem://{name}?protocol=grpc")
        await self.enter(self.registry.register(Registration("t.Lab", endpoint)))

    async def weights(self, nodes):
        await self.client.ready(Lab, nodes, timeout_s=30)
        return {node.endpoint.host: node.weight for node in self.client.nodes}


@contextlib.asynccontextmanager
async def running_fleet(*names, **changes):
    """Yield a `Fleet` whose client has found the named servers in its first listing, and those servers."""
    async with contextlib.AsyncExitStack() as stack:
        fleet = Fleet(stack)
        servers = [await fleet.start(name, **changes) for name in names]
        for name in names:
            await fleet.register(name)
        async with fleet.client:
            assert await fleet.weights(len(names)) == dict.fromkeys(names, 100)
            yield fleet, servers


@virtual_time
async def test_a_server_that_joins_others_warms_up():
    async with running_fleet("a", "b") as (fleet, _):
        await fleet.start("new")
        await fleet.register("new")
        assert await fleet.weights(3) == {"a": 100, "b": 100, "new": 10}
        await asyncio.sleep(50)
        assert await fleet.weights(3) == pytest.approx({"a": 100, "b": 100, "new": 50}, abs=1)
        await asyncio.sleep(50)
        assert await fleet.weights(3) == pytest.approx({"a": 100, "b": 100, "new": 100})


@virtual_time
async def test_a_server_that_was_down_warms_up():
    async with running_fleet("a", "b") as (fleet, servers):
        await servers[1].close()
        await asyncio.sleep(1)
        await fleet.start("b")
        assert await fleet.weights(2) == {"a": 100, "b": 10}


@virtual_time
async def test_replacing_an_old_connection_does_not_start_a_warm_up():
    async with running_fleet("a", "b", max_age_s=10) as (fleet, _):
        await asyncio.sleep(35)
        assert await fleet.weights(2) == {"a": 100, "b": 100}
