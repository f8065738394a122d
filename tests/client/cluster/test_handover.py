"""Which calls move from a server that has stopped responding, where they go, and what the client remembers."""

import asyncio
import contextlib

import pytest

import rpcfw
from rpcfw import CallRoute, Code, RpcError
from rpcfw.testing import simulate
from tests.client.cluster.simulated import url
from tests.client.cluster.test_redirects import First
from tests.support.harness import QUIET


@rpcfw.service("tests.Worker")
class Worker:
    def __init__(self, name):
        self._name = name

    @rpcfw.idempotent
    async def work(self, seconds: float = 0.0, fails_at: str = "") -> str:
        await asyncio.sleep(seconds)
        if fails_at == self._name:
            raise RpcError(Code.UNAVAILABLE, "broken")
        return self._name


@contextlib.asynccontextmanager
async def workers(simulation):
    """Yield a stub for the servers `a`, `b` and `c`, which prefers them in that order."""

    async def serve(host):
        async with rpcfw.serve(Worker(host.name), listen="tcp://0.0.0.0:7000", limits=QUIET):
            await asyncio.Event().wait()

    for name in "abc":
        simulation.host(name, serve)
    async with rpcfw.connect(*map(url, "abc"), balancer=First(), timeout_s=60) as client:
        await client.ready(Worker, nodes=3)
        yield client.stub(Worker)


def pause(simulation, name, seconds):
    simulation.pause(name)
    asyncio.get_running_loop().call_later(seconds, simulation.resume, name)


def test_the_route_of_a_moved_call_names_both_servers():
    async def scenario(simulation):
        async with workers(simulation) as stub:
            pause(simulation, "a", 3)
            route = CallRoute()
            assert await stub.with_options(route=route).work() == "b"
        assert route.tried == [url("a"), url("b")]
        assert f"{url('a')} is not responding: moving the call to another node" in str(route)

    simulate(scenario, 1)


def test_a_call_is_moved_only_once():
    async def scenario(simulation):
        async with workers(simulation) as stub:
            pause(simulation, "a", 7)
            asyncio.get_running_loop().call_later(2, pause, simulation, "b", 3)
            assert await stub.work(3) == "b"

    simulate(scenario, 1)


def test_the_retry_of_a_moved_call_prefers_a_server_that_it_has_not_tried():
    async def scenario(simulation):
        async with workers(simulation) as stub:
            pause(simulation, "a", 2)
            assert await stub.work(3, fails_at="b") == "c"

    simulate(scenario, 1)


@pytest.mark.parametrize(
    ("route", "expected"),
    [({"pinned": url("a")}, "a"), ({"every": True}, [(url(name), name) for name in "abc"])],
    ids=["pinned", "broadcast"],
)
def test_a_call_for_a_particular_server_is_not_moved(route, expected):
    async def scenario(simulation):
        async with workers(simulation) as stub:
            pause(simulation, "a", 3)
            bound = CallRoute(**route)
            assert await stub.with_options(route=bound).work() == expected
            assert not bound.moved

    simulate(scenario, 1)


def test_fifty_calls_can_be_moved_and_then_one_for_every_ten_that_succeed():
    async def moved_of(simulation, stub, calls):
        pause(simulation, "a", 3)
        servers = await asyncio.gather(*(stub.work(4) for _ in range(calls)))
        await asyncio.sleep(1)
        return calls - servers.count("a")

    async def scenario(simulation):
        async with workers(simulation) as stub:
            assert await moved_of(simulation, stub, 60) == 50
            assert await moved_of(simulation, stub, 20) == 6
            assert await moved_of(simulation, stub, 20) == 2

    simulate(scenario, 1)
