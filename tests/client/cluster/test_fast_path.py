"""Routers and connection pools use the fast path, and their calls go where they would go without it."""

import asyncio
import contextlib
import random

import pytest

from rpcfw import ConnectionOptions, RpcError
from rpcfw._client.cluster.pool import Pool
from rpcfw.balancer import RoundRobin
from rpcfw.middleware import Retry
from rpcfw.router import ByVersion, PreferZone
from tests.client.cluster.fleet import Desk, Fleet, shares
from tests.client.cluster.test_missing_methods import BOTH, New, Old, cluster
from tests.support.virtual_time import virtual_time
from tests.telemetry.conftest import Metrics

POOL = {"options": ConnectionOptions(pool_size=2)}


class RandomRouter:
    """Keeps each node with a probability of one half, so it rejects some calls."""

    def __init__(self):
        self.rng = random.Random(1)
        self.calls = 0

    def route(self, nodes, call):
        self.calls += 1
        ordered = sorted(nodes, key=lambda node: node.address)
        return [node for node in ordered if self.rng.random() < 0.5][:1]


class RecordingRouter:
    def __init__(self):
        self.offered = []

    def route(self, nodes, call):
        self.offered.append(sorted(node.endpoint.port for node in nodes))
        return [min(nodes, key=lambda node: node.endpoint.port)]


async def connected(fleet, **options):
    await fleet.open("a", "b")
    client = fleet.connect(**options)
    await client.ready(Desk, nodes=2)
    return client


@pytest.mark.parametrize(
    "options", [POOL, {"cluster": {"routers": [PreferZone("eu")]}}], ids=["pool", "router"]
)
@virtual_time
async def test_calls_take_turns_on_the_fast_path(options, monkeypatch):
    async with Fleet() as fleet:
        client = await connected(fleet, balancer=RoundRobin(), **options)
        monkeypatch.setattr(client._cluster, "call_with_routing", None)
        for _ in range(5):  # the pools are still being filled during the first rounds
            assert await shares(client.stub(Desk), 2) == {"a": 1, "b": 1}


@virtual_time
async def test_calls_are_spread_over_all_connections_of_each_pool():
    async with Fleet() as fleet:
        client = await connected(fleet, **POOL)
        stub = client.stub(Desk)
        await shares(stub, 20)
        for desk in fleet.desks.values():
            desk.gate.clear()
        calls = [asyncio.ensure_future(stub.who()) for _ in range(12)]
        await asyncio.sleep(0.1)
        connections = [each for node in client.nodes for each in node.channel.connections]
        assert [each.pending for each in connections] == [3, 3, 3, 3]
        for call in calls:
            call.cancel()
        await asyncio.wait(calls)
        assert [each.pending for each in connections] == [0, 0, 0, 0]
        assert [node.in_flight for node in client.nodes] == [0, 0]


@pytest.mark.parametrize("retries", [False, True])
@virtual_time
async def test_a_random_router_draws_once_for_each_attempt(retries, monkeypatch):
    async def outcomes():
        router, found = RandomRouter(), []
        async with Fleet() as fleet:
            retry = Retry(attempts=2) if retries else None
            client = await connected(fleet, cluster={"routers": [router]}, retry=retry)
            for _ in range(40):
                try:
                    found.append(await client.stub(Desk).who())
                except RpcError as error:
                    found.append(error.code.name)
        return found, router.calls

    found, draws = await outcomes()
    assert {"a", "b", "UNAVAILABLE"} == set(found)
    assert (draws > 40) is retries
    monkeypatch.setattr(Pool, "_fast_path", lambda self: None)
    assert await outcomes() == (found, draws)


@virtual_time
async def test_a_routed_call_waits_for_a_node_that_is_connecting():
    async with Fleet() as fleet:
        client = await connected(fleet, cluster={"routers": [ByVersion("2")]}, retry=None)
        await fleet.start("c")
        await fleet.enlist("c", version="2.0")
        while len(client.nodes) < 3:
            await asyncio.sleep(0)
        assert await client.stub(Desk).who() == "c"


@BOTH
@virtual_time
async def test_a_routed_client_tries_a_node_without_the_method_only_once(scheme):
    router = RecordingRouter()
    async with cluster(scheme, Old, New, routers=[router]) as (_, stub):
        await stub.old()
        await asyncio.sleep(1)
        router.offered.clear()
        assert [await stub.new(), await stub.new()] == [2, 2]
        assert router.offered == [[1, 2], [2], [2]]


@pytest.mark.parametrize(("fails", "status"), [(False, "OK"), (True, "UNAVAILABLE")])
@virtual_time
async def test_metrics_record_the_duration_of_a_call(fails, status):
    async with Fleet() as fleet:
        metrics = Metrics()
        client = await connected(fleet, observers=[metrics], retry=Retry(attempts=1))
        for desk in fleet.desks.values():
            desk.fails = fails
        for _ in range(3):
            for desk in fleet.desks.values():
                desk.gate.clear()
                asyncio.get_running_loop().call_later(0.1, desk.gate.set)
            with contextlib.suppress(RpcError):
                await client.stub(Desk).who()
        name, labels = "rpc_client_call_duration_seconds", {"rpc_status_code": status}
        assert metrics.value(f"{name}_count", **labels) == 3
        assert metrics.value(f"{name}_sum", **labels) == pytest.approx(0.3)


@virtual_time
async def test_metrics_count_the_calls_in_progress():
    async with Fleet() as fleet:
        metrics = Metrics()
        client = await connected(fleet, observers=[metrics])
        await client.stub(Desk).who()  # the fast path only counts the later calls of a method
        for desk in fleet.desks.values():
            desk.gate.clear()
        calls = asyncio.gather(*(client.stub(Desk).who() for _ in range(3)))
        await asyncio.sleep(0.1)
        assert metrics.value("rpcfw_client_calls_in_progress") == 3
        for desk in fleet.desks.values():
            desk.gate.set()
        await calls
        assert metrics.value("rpcfw_client_calls_in_progress") == 0
