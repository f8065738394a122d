"""During the shutdown delay, a server fails its health checks and keeps serving."""

import asyncio

import pytest

import rpcfw
from rpcfw.health import Health, Status
from rpcfw.transport import default_transports
from tests.support.virtual_time import now, virtual_time


@rpcfw.service("tests.Till")
class Till:
    async def ring(self, seconds: float = 0.0) -> str:
        await asyncio.sleep(seconds)
        return "rung"


def delayed(delay_s=4.0, grace_s=10.0, transports=None):
    limits = rpcfw.Limits(shutdown_delay_s=delay_s)
    return rpcfw.serve(Till(), listen="mem://till", limits=limits, grace_s=grace_s, transports=transports)


@pytest.mark.parametrize("cluster", [None, rpcfw.ClusterOptions(heartbeat_s=1)], ids=["plain", "cluster"])
@virtual_time
async def test_new_clients_are_served_while_every_health_check_fails(cluster):
    transports = default_transports()
    async with delayed(transports=transports) as server:
        server.health.set("readiness", Status.SERVING)
        began = now()
        draining = asyncio.create_task(server.drain())
        await asyncio.sleep(0.1)
        async with rpcfw.connect("mem://till", transports=transports, cluster=cluster, retry=None) as client:
            for name in ("", "tests.Till", "readiness"):
                assert await client.stub(Health).check(name) is Status.NOT_SERVING
            while now() < began + 3.5:
                assert await client.stub(Till).ring(0.1) == "rung"
        await draining
        assert now() - began == pytest.approx(4, abs=0.1)


@virtual_time
async def test_a_health_watch_hears_of_the_delay_at_once():
    async with delayed() as server, rpcfw.aclosing(server.health.watch()) as statuses:
        assert await anext(statuses) is Status.SERVING
        draining = asyncio.create_task(server.drain())
        assert await asyncio.wait_for(anext(statuses), 1) is Status.NOT_SERVING
        await draining


@virtual_time
async def test_the_delay_and_a_slow_hook_are_part_of_the_grace_period():
    transports = default_transports()
    async with (
        delayed(transports=transports) as server,
        rpcfw.connect("mem://till", transports=transports, timeout_s=60) as client,
    ):
        server.before_drain(lambda: asyncio.sleep(1.5))
        ringing = asyncio.ensure_future(client.stub(Till).ring(50))
        await asyncio.sleep(1)
        began = now()
        await server.drain()
        assert now() - began == pytest.approx(10, abs=0.1)
        with pytest.raises(rpcfw.RpcError):
            await ringing


@virtual_time
async def test_closing_ends_the_delay():
    async with delayed() as server:
        began = now()
        draining = asyncio.create_task(server.drain())
        await asyncio.sleep(1)
        await server.close()
        await draining
        assert now() - began == pytest.approx(1, abs=0.1)


@virtual_time
async def test_a_shorter_grace_period_and_a_server_that_never_listened_skip_the_delay():
    began = now()
    async with delayed() as server:
        await server.drain(4)
    await delayed().drain()
    assert now() - began < 1


@virtual_time
async def test_the_delay_must_be_shorter_than_the_grace_period():
    with pytest.raises(ValueError, match=r"shutdown_delay_s=10 .* 10 s; increase grace_s"):
        await delayed(10).start()
