"""Where calls go while breakers are open, connections are being replaced, or servers are down or overloaded."""

import asyncio
import contextlib
import functools
import itertools

import pytest

import rpcfw
from rpcfw import Code, Endpoint, RpcError
from rpcfw.balancer import ConsistentHash, IpHash
from rpcfw.breaker import ConsecutiveFailures, Recovery, State
from rpcfw.config import TrafficRules
from rpcfw.config.rules.editing import set_rule
from rpcfw.detector import OutlierRules
from rpcfw.router import ByTag, ByVersion, Canary, PreferZone, Sticky
from tests.client.cluster.fleet import Desk, Fleet, node_of, shares
from tests.client.cluster.test_priorities import Ranked
from tests.config.rules.fleet import Store
from tests.support.harness import limits
from tests.support.virtual_time import now, virtual_time

BREAKER = functools.partial(ConsecutiveFailures, 2, recovery=Recovery(open_s=20, max_open_s=20))
both_breakers = pytest.mark.parametrize("scope", ["breaker", "method_breaker"])
with_and_without_rules = pytest.mark.parametrize("has_rules", [False, True], ids=["no_rules", "rules"])


def sticky():
    return Sticky(lambda call: b"session")


async def routed_stub(fleet, router, has_rules=False, **cluster):
    """List `a`, which the routers prefer, and `b`. Return a stub for tagged calls."""
    await fleet.enlist("a", zone="eu", tag="blue", version="2.0")
    await fleet.enlist("b", zone="us")
    options = {}
    if has_rules:
        store = Store()
        await set_rule(store, "tests.Desk", "disabled", True, "mem://c")
        await fleet.open("c")
        options["rules"] = TrafficRules(store)
    client = fleet.connect(cluster={"routers": [router], **cluster}, retry=None, **options)
    await client.ready(Desk, nodes=2)
    return client.stub(Desk).with_options(metadata={"tag": "blue"})


async def fail_twice(stub, desk):
    desk.fails = True
    for _ in range(2):
        with pytest.raises(RpcError, match="does badly"):
            await stub.who()
    desk.fails = False


async def seconds_to_fail(stub):
    began = now()
    with pytest.raises(RpcError) as caught:
        await stub.who()
    assert caught.value.executed is False
    return round(now() - began, 1)


@both_breakers
@with_and_without_rules
@pytest.mark.parametrize(
    "router", [PreferZone("eu"), ByTag(), Canary({"2.0": 1})], ids=["zone", "tag", "canary"]
)
@virtual_time
async def test_a_router_falls_back_while_a_breaker_is_open(router, has_rules, scope):
    async with Fleet() as fleet:
        await fleet.start("a", "b")
        stub = await routed_stub(fleet, router, has_rules, **{scope: BREAKER})
        await fail_twice(stub, fleet.desks["a"])
        assert await shares(stub, 4) == {"b": 4}
        assert await stub.other() == ("b" if scope == "breaker" else "a")
        await asyncio.sleep(21)
        assert await shares(stub, 4) == {"a": 4}


@both_breakers
@with_and_without_rules
@pytest.mark.parametrize("router", [ByTag(fallback=False), ByVersion("2")], ids=["tag", "version"])
@virtual_time
async def test_a_strict_router_does_not_fall_back(router, has_rules, scope):
    async with Fleet() as fleet:
        await fleet.start("a", "b")
        stub = await routed_stub(fleet, router, has_rules, **{scope: BREAKER})
        await fail_twice(stub, fleet.desks["a"])
        with pytest.raises(RpcError, match="breaker") as caught:
            await stub.who()
        assert caught.value.executed is False
        assert caught.value.details["retry_after_s"] == pytest.approx(20)


@both_breakers
@with_and_without_rules
@virtual_time
async def test_only_the_breaker_of_a_whole_node_moves_a_session(has_rules, scope):
    async with Fleet() as fleet:
        await fleet.start("a", "b")
        stub = await routed_stub(fleet, sticky(), has_rules, **{scope: BREAKER})
        home = await stub.who()
        await fail_twice(stub, fleet.desks[home])
        fallback = await stub.who()
        assert fallback != home
        expected = fallback if scope == "breaker" else home
        assert await stub.other() == expected
        await asyncio.sleep(21)
        assert await shares(stub, 4) == {expected: 4}


@virtual_time
async def test_a_retry_leaves_the_zone_after_trying_its_nodes():
    async with Fleet() as fleet:
        await fleet.start("a", "b")
        await fleet.enlist("a", zone="eu")
        await fleet.enlist("b", zone="us")
        fleet.desks["a"].fails = True
        assert await fleet.connect(cluster={"routers": [PreferZone("eu")]}).stub(Desk).who() == "b"


@contextlib.asynccontextmanager
async def with_standby(**cluster):
    async with Fleet() as fleet:
        await fleet.start("a", "standby")
        registry = Ranked((Endpoint("mem", "a"), 1), (Endpoint("mem", "standby"), 2))
        options = rpcfw.ClusterOptions(**cluster)
        async with rpcfw.connect(
            registry, transports=fleet.harness.transports, cluster=options, retry=None
        ) as client:
            yield fleet, client.stub(Desk)


@both_breakers
@virtual_time
async def test_a_standby_node_is_a_last_resort(scope):
    async with with_standby(**{scope: BREAKER}) as (fleet, stub):
        await fail_twice(stub, fleet.desks["a"])
        assert await stub.who() == "standby"
        await asyncio.sleep(21)
        assert await shares(stub, 4) == {"a": 4}


@with_and_without_rules
@virtual_time
async def test_an_ejected_node_is_a_last_resort(has_rules):
    async with Fleet() as fleet:
        await fleet.start("a", "b")
        outlier = OutlierRules(consecutive=1)
        stub = await routed_stub(fleet, PreferZone("eu"), has_rules, breaker=BREAKER, outlier=outlier)
        fleet.desks["a"].fails = True
        with pytest.raises(RpcError, match="a does badly"):
            await stub.who()
        fleet.desks["a"].fails = False
        await fail_twice(stub, fleet.desks["b"])
        assert node_of(fleet.harness.clients[0], "a").ejected
        assert await stub.who() == "a"


@pytest.mark.parametrize("scope", ["breaker", "method_breaker", None])
@virtual_time
async def test_only_a_breaker_ends_the_wait_for_a_service_that_is_down(scope):
    async with Fleet() as fleet:
        await fleet.open("a")
        stub = fleet.connect(cluster={scope: BREAKER} if scope else {}).stub(Desk)
        await stub.who()
        for _ in range(2):  # each outage has its own count
            await fleet.crash("a")
            await asyncio.sleep(0.1)
            waits = [await seconds_to_fail(stub) for _ in range(4)]
            assert waits == ([2, 2, 0, 0] if scope else [2, 2, 2, 2])
            await asyncio.sleep(30)
            assert await seconds_to_fail(stub) == waits[-1]
            await fleet.start("a")
            await asyncio.sleep(1)
            assert await stub.who() == "a"


@virtual_time
async def test_wait_for_ready_waits_despite_the_breaker():
    async with Fleet() as fleet:
        await fleet.enlist("a")
        stub = fleet.connect(cluster={"breaker": BREAKER}).stub(Desk)
        for _ in range(3):
            await seconds_to_fail(stub)
        waiting = asyncio.ensure_future(stub.with_options(wait_for_ready=True).who())
        await asyncio.sleep(5)
        await fleet.start("a")
        assert await waiting == "a"


@with_and_without_rules
@pytest.mark.parametrize("make_router", [sticky, ByTag])
@virtual_time
async def test_routed_calls_keep_their_node_across_max_age_s(make_router, has_rules, monkeypatch):
    async with Fleet() as fleet:
        for name, max_age_s in [("a", 2), ("b", 3)]:
            await fleet.harness.serve(Desk(name), listen=f"mem://{name}", limits=limits(max_age_s=max_age_s))
        stub = await routed_stub(fleet, make_router(), has_rules)
        home = await stub.who()
        connect = type(fleet.harness.memory).connect
        reconnections = []

        async def connect_slowly(*arguments, **options):
            reconnections.append(now())
            await asyncio.sleep(0.3)
            return await connect(*arguments, **options)

        monkeypatch.setattr(type(fleet.harness.memory), "connect", connect_slowly)
        while now() < 10:
            assert await stub.who() == home
            await asyncio.sleep(0.1)
        assert len(reconnections) >= 4


@pytest.mark.parametrize("make_balancer", [lambda: ConsistentHash(lambda call: b"key"), IpHash])
@virtual_time
async def test_a_hashed_key_keeps_its_node_across_max_age_s(make_balancer, monkeypatch):
    async with Fleet() as fleet:
        for name, max_age_s in [("a", 2), ("b", 3)]:
            await fleet.harness.serve(Desk(name), listen=f"mem://{name}", limits=limits(max_age_s=max_age_s))
        await fleet.enlist("a", "b")
        stub = fleet.connect(balancer=make_balancer()).stub(Desk)
        home = await stub.who()
        connect = type(fleet.harness.memory).connect

        async def connect_slowly(*arguments, **options):
            await asyncio.sleep(0.3)
            return await connect(*arguments, **options)

        monkeypatch.setattr(type(fleet.harness.memory), "connect", connect_slowly)
        while now() < 10:
            assert await stub.who() == home
            await asyncio.sleep(0.1)


def reject_every_other_call(handler):
    rejections = itertools.cycle([False, True])

    async def admit(call):
        if next(rejections):
            raise RpcError(Code.RESOURCE_EXHAUSTED, "no free slot")
        return await handler(call)

    return admit


@pytest.mark.parametrize(("rejecting", "penalized"), [("a", ["a"]), ("abc", [])])
@virtual_time
async def test_a_node_has_a_penalty_only_while_it_rejects_more_than_the_others(rejecting, penalized):
    async with Fleet() as fleet:
        for name in "abc":
            middleware = [reject_every_other_call] if name in rejecting else []
            await fleet.harness.serve(Desk(name), listen=f"mem://{name}", middleware=middleware)
        await fleet.enlist(*"abc")
        client = fleet.connect(retry=None)
        for _ in range(90):
            with contextlib.suppress(RpcError):
                await client.stub(Desk).who()
        nodes = {name: node_of(client, name) for name in "abc"}
        assert [name for name, node in nodes.items() if node.statistics.penalty(node.now()) > 1] == penalized
        await asyncio.sleep(20)
        assert all(node.statistics.penalty(node.now()) == 1 for node in nodes.values())


@pytest.mark.parametrize(("timeout_s", "state"), [(4.5, State.CLOSED), (5.5, State.OPEN)])
@virtual_time
async def test_the_timeout_of_a_retry_is_a_failure_after_five_seconds(timeout_s, state):
    async with Fleet() as fleet:
        await fleet.start("a", "b")
        await fleet.enlist("a", zone="eu")
        await fleet.enlist("b", zone="us")
        fleet.desks["a"].fails = True
        fleet.desks["b"].gate.clear()
        cluster = {"routers": [PreferZone("eu")], "breaker": lambda: ConsecutiveFailures(1)}
        client = fleet.connect(cluster=cluster, timeout_s=timeout_s)
        with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
            await client.stub(Desk).who()
        node = node_of(client, "b")
        assert node.breaker.state(node.now()) is state


@virtual_time
async def test_a_call_waits_a_tenth_of_its_timeout_for_a_new_connection(monkeypatch):
    async with Fleet() as fleet:
        await fleet.harness.serve(Desk("a"), listen="mem://a", limits=limits(max_age_s=2))
        await fleet.start("b")
        stub = await routed_stub(fleet, ByTag())
        is_reconnecting = asyncio.Event()

        async def never_connect(*arguments, **options):
            is_reconnecting.set()
            await asyncio.Event().wait()

        monkeypatch.setattr(type(fleet.harness.memory), "connect", never_connect)
        await is_reconnecting.wait()
        began = now()
        assert await stub.with_options(timeout_s=0.8).who() == "b"
        assert now() - began == pytest.approx(0.08, abs=0.01)
