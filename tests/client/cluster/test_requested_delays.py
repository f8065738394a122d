"""A long `retry_after_s` ends a call if the handler requests it, but not if it comes from the handler's breaker."""

import contextlib
import functools

import pytest

import rpcfw
from rpcfw import ClusterOptions, Code, RpcError
from rpcfw.balancer import RoundRobin
from rpcfw.breaker import ConsecutiveFailures, Recovery
from tests.client.cluster.fleet import Desk, Fleet
from tests.client.cluster.test_missing_methods import BOTH, Nodes
from tests.support.virtual_time import virtual_time


@rpcfw.service("tests.Front")
class Front:
    def __init__(self, action, port):
        self.action = action
        self.port = port

    @rpcfw.idempotent
    async def get(self) -> str:
        return await self.action(self.port)


async def ports_asked(scheme, failure):
    """Make one call to three servers whose handlers await `failure()`. Return the servers' ports, and the error."""

    async def action(port):
        asked.append(port)
        return await failure()

    nodes, asked = Nodes(), []
    async with contextlib.AsyncExitStack() as stack:
        for port in (1, 2, 3):
            await nodes.deploy(port, functools.partial(Front, action))
            stack.push_async_callback(nodes.servers[port].close)
        urls = [f"{scheme}://127.0.0.1:{port}" for port in nodes.servers]
        options = {"transports": {"tcp": nodes}, "cluster": ClusterOptions(on_event=nodes.events.append)}
        async with rpcfw.connect(*urls, balancer=RoundRobin(), **options) as client:
            with pytest.raises(RpcError) as caught:
                await client.stub(Front).get()
    return sorted(asked), caught.value


@BOTH
@virtual_time
async def test_a_handlers_own_delay_ends_the_call(scheme):
    async def maintenance():
        raise RpcError(Code.UNAVAILABLE, "down for maintenance", {"retry_after_s": 60})

    asked, error = await ports_asked(scheme, maintenance)
    assert len(asked) == 1
    assert error.details["retry_after_s"] == 60


@BOTH
@virtual_time
async def test_the_delay_of_a_handlers_breaker_lets_the_call_fail_over(scheme, caplog):
    async with Fleet() as fleet:
        await fleet.open("a")
        fleet.desks["a"].fails = True
        breaker = functools.partial(ConsecutiveFailures, 1, recovery=Recovery(open_s=20, max_open_s=20))
        backend = fleet.connect(cluster={"breaker": breaker}, retry=None).stub(Desk)
        with pytest.raises(RpcError, match="does badly"):
            await backend.who()
        asked, error = await ports_asked(scheme, backend.who)
    assert asked == [1, 2, 3]
    assert error.details["retry_after_s"] > 10
    assert "the circuit breakers of all 1 nodes of tests.Desk are open" in caplog.text
