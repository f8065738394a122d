"""Which node and which balancer a call gets after failures, and while breakers are open."""

import asyncio
import contextlib

import pytest

import rpcfw
from rpcfw import CallRoute, Code, RpcError
from rpcfw.balancer import LeastInFlight, RoundRobin, SmoothWeighted
from rpcfw.breaker import ConsecutiveFailures, Recovery
from rpcfw.config import TrafficRules
from rpcfw.config.rules.editing import set_rule
from rpcfw.router import ByTag
from tests.client.cluster.fleet import Desk, Fleet, shares
from tests.client.cluster.test_fallbacks import BREAKER, fail_twice
from tests.client.cluster.test_missing_methods import New, Old
from tests.config.rules.fleet import Store
from tests.support.virtual_time import virtual_time


def pinned(stub, name):
    return stub.with_options(route=CallRoute(pinned=f"mem://{name}"))


def reject_all_calls(handler):
    async def reject(call):
        raise RpcError(Code.RESOURCE_EXHAUSTED, "no free slot")

    return reject


@pytest.mark.parametrize(
    ("balancer", "tried", "expected"),
    [
        (RoundRobin, "a", "WeightedRandom of 3"),
        (SmoothWeighted, "a", "WeightedRandom of 3"),
        (RoundRobin, "ab", "WeightedRandom of 2"),
        (RoundRobin, "b", "RoundRobin of 3"),
        (LeastInFlight, "a", "LeastInFlight of 3"),
    ],
)
@virtual_time
async def test_a_retry_after_a_node_with_a_penalty_takes_no_turn_in_a_rotation(balancer, tried, expected):
    async with Fleet() as fleet:
        await fleet.harness.serve(Desk("a"), listen="mem://a", middleware=[reject_all_calls])
        await fleet.enlist("a")
        await fleet.open("b", "c", "d")
        stub = fleet.connect(balancer=balancer(), retry=None).stub(Desk)
        for _ in range(10):
            with pytest.raises(RpcError, match="no free slot"):
                await pinned(stub, "a").who()
        route = CallRoute()
        route.tried.extend(f"mem://{name}" for name in tried)
        with contextlib.suppress(RpcError):
            await stub.with_options(route=route).who()
        assert f": {expected};" in str(route)


@virtual_time
async def test_if_all_breakers_are_open_the_error_has_the_time_until_the_first_allows_a_call():
    async with Fleet() as fleet:
        await fleet.open("a", "b")
        stub = fleet.connect(cluster={"breaker": BREAKER}, retry=None).stub(Desk)
        await fail_twice(pinned(stub, "a"), fleet.desks["a"])
        await asyncio.sleep(5)
        await fail_twice(stub, fleet.desks["b"])
        with pytest.raises(RpcError, match=r"try again in 15\.0 s") as caught:
            await stub.who()
        assert caught.value.details["retry_after_s"] == pytest.approx(15)


class Recording:
    """A router that keeps the lists that it receives."""

    def __init__(self):
        self.lists = []

    def route(self, nodes, call):
        self.lists.append(nodes)
        return nodes


@virtual_time
async def test_while_a_breaker_is_open_routers_get_the_same_list_until_the_labels_change():
    async with Fleet() as fleet:
        await fleet.start("a")
        await fleet.enlist("a", tag="blue")
        await fleet.open("b", "c")
        router = Recording()
        stub = fleet.connect(cluster={"breaker": BREAKER, "routers": [router, ByTag()]}, retry=None).stub(
            Desk
        )
        await fail_twice(pinned(stub, "c"), fleet.desks["c"])
        tagged = stub.with_options(metadata={"tag": "blue"})
        router.lists.clear()
        assert await shares(tagged, 4) == {"a": 4}
        assert len({id(nodes) for nodes in router.lists}) == 1
        await fleet.unlist("a", "b")
        await fleet.enlist("a")
        await fleet.enlist("b", tag="blue")
        await asyncio.sleep(1)
        assert await shares(tagged, 4) == {"b": 4}


@virtual_time
async def test_a_canary_keeps_its_calls_while_one_of_its_nodes_works():
    async with Fleet() as fleet:
        await fleet.start("a", "b")
        await fleet.enlist("a", "b", track="new")
        await fleet.open("stable")
        store = Store()
        await set_rule(store, "tests.Desk", "canary", {"percent": 100, "labels": {"track": "new"}})
        stub = fleet.connect(rules=TrafficRules(store)).stub(Desk)
        fleet.desks["a"].fails = True
        assert await shares(stub, 20) == {"b": 20}
        fleet.desks["b"].fails = True
        assert await stub.who() == "stable"


@pytest.mark.parametrize(("second", "expected"), [(New, 2), (Old, 3)])
@virtual_time
async def test_a_rule_is_skipped_only_if_none_of_its_nodes_has_the_method(second, expected, caplog):
    store = Store()
    await set_rule(store, "tests.Shop", "route", {"labels": {"zone": "eu"}}, "local")
    async with Fleet() as fleet:
        harness = fleet.harness
        for number, version in enumerate([Old, second, New], 1):
            await harness.serve(version(number), listen=f"mem://{number}")
        urls = "mem://1?zone=eu", "mem://2?zone=eu", "mem://3?zone=us"
        async with rpcfw.connect(*urls, transports=harness.transports, rules=TrafficRules(store)) as client:
            assert {await client.stub(New).new() for _ in range(12)} == {expected}
    assert ("ignoring the rule 'tests.Shop route local'" in caplog.text) == (second is Old)


@virtual_time
async def test_the_time_in_the_error_covers_both_breakers_of_a_node():
    def opening_for(open_s):
        return lambda: ConsecutiveFailures(2, recovery=Recovery(open_s=open_s, max_open_s=open_s))

    async with Fleet() as fleet:
        await fleet.open("a")
        breakers = {"breaker": opening_for(5), "method_breaker": opening_for(20)}
        stub = fleet.connect(cluster=breakers, retry=None).stub(Desk)
        await fail_twice(stub, fleet.desks["a"])
        with pytest.raises(RpcError) as caught:
            await stub.who()
        assert caught.value.details["retry_after_s"] == pytest.approx(20)
