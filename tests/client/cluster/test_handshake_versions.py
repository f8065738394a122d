"""Without a registry, routers use the version that a server reports in its handshake."""

import asyncio

import pytest

import rpcfw
from rpcfw.router import ByVersion, Canary
from tests.client.cluster.fleet import Desk
from tests.client.cluster.scripted_server import SERVICES, Network, ScriptedServer
from tests.support.virtual_time import virtual_time


def service_of(version):
    @rpcfw.service("tests.Versioned", version=version)
    class Versioned:
        async def version(self) -> str:
            return version

    return Versioned


@pytest.mark.parametrize(
    ("router", "expected"),
    [(Canary({"2.0": 0}), "1.0"), (Canary({"2.0": 1}), "2.0"), (ByVersion("2"), "2.0")],
)
async def test_a_router_selects_the_version_among_fixed_addresses(router, expected):
    old, new = service_of("1.0"), service_of("2.0")
    options = rpcfw.ClusterOptions(routers=[router])
    async with (
        rpcfw.serve(old()) as first,
        rpcfw.serve(new()) as second,
        rpcfw.connect(first.endpoint, second.endpoint, cluster=options) as client,
    ):
        await client.ready(old, nodes=2)
        assert {await client.stub(old).version() for _ in range(50)} == {expected}


@virtual_time
async def test_a_router_follows_a_new_version_while_a_pool_stays_connected(monkeypatch):
    reloaded, other = ScriptedServer("a"), ScriptedServer("b")
    async with Network(reloaded, other).client(pool_size=2, routers=[Canary({"3.0": 0})]) as client:

        async def answering():
            return {*await asyncio.gather(*(client.stub(Desk).who() for _ in range(20)))}

        await client.ready(Desk, nodes=2)
        await answering()
        await asyncio.sleep(1)
        assert await answering() == {"a", "b"}
        monkeypatch.setitem(SERVICES, "tests.Desk", ("3.0", SERVICES["tests.Desk"][1]))
        first, second = reloaded.connections
        for connection in (first, second):
            connection.send_away()
            await asyncio.sleep(1)
            await answering()
            await asyncio.sleep(1)
        assert await answering() == {"b"}
