"""Routing, weight and balancer rules."""

import asyncio
import random

import pytest

import rpcfw
from rpcfw.balancer import ConsistentHash, SmoothWeighted, by_metadata
from rpcfw.breaker import ConsecutiveFailures
from rpcfw.config import TrafficRules
from rpcfw.router import ByTag
from rpcfw.telemetry import AccessLog
from tests.config.rules.fleet import Stock, Store, Warehouse, connect, fleet, serve, spread
from tests.support.virtual_time import virtual_time

CANARY = {"percent": 10, "labels": {"tag": "new"}}


def seed():
    """Make every random number generator of the client reproducible."""
    seeds = random.Random(34)
    asyncio.get_running_loop().new_rng = lambda: random.Random(seeds.random())


@pytest.mark.slow_cases
@pytest.mark.parametrize(("stable", "canaries"), [(1, 1), (4, 1), (1, 4)])
@virtual_time
async def test_canary_share_does_not_depend_on_group_sizes(stable, canaries):
    seed()
    await (store := Store()).set("canary", CANARY)
    names = [*(f"old{n}" for n in range(stable)), *(f"new{n}?tag=new" for n in range(canaries))]
    async with fleet(store, *names) as (stub, _, _):
        counts = await spread(stub, 1500)
    assert 0.08 <= sum(count for name, count in counts.items() if "new" in name) / 1500 <= 0.12


@pytest.mark.parametrize("observed", [False, True])
@virtual_time
async def test_changed_and_removed_rules_take_effect(observed):
    store = Store()
    async with fleet(store, "a", "b?tag=new", observers=[AccessLog()] if observed else []) as (stub, _, _):
        await store.set("balancer", "round_robin")
        await store.set("canary", {**CANARY, "percent": 100})
        assert await spread(stub) == {"b": 30}
        await store.set("canary", {**CANARY, "percent": 0})
        assert await spread(stub) == {"a": 30}
        await store.unset("canary")
        assert await spread(stub) == {"a": 15, "b": 15}


@pytest.mark.slow_cases
@pytest.mark.parametrize("balancer", [None, SmoothWeighted, lambda: ConsistentHash(by_metadata("user"))])
@virtual_time
async def test_weights_divide_the_calls(balancer):
    seed()
    await (store := Store()).set("weight", 300, "mem://a")
    await store.set("weight", 0, "mem://c")
    async with fleet(store, "a", "b", "c", balancer=balancer and balancer()) as (stub, _, client):
        await client.ready(Stock, 3)
        names = [await rpcfw.with_options(stub, metadata={"user": str(n)}).name() for n in range(600)]
    assert 0.69 <= names.count("a") / 600 <= 0.81
    assert "c" not in names


@virtual_time
async def test_routes_and_tags_take_precedence_over_the_canary():
    await (store := Store()).set("canary", {"percent": 100, "addresses": ["mem://a"]})
    await store.set("by_tag", "tag")
    await store.set("route", {"metadata": {"Tenant": "acme"}, "labels": {"zone": "eu"}}, "a-tenant")
    await store.set(
        "route", {"metadata": {"tenant": "acme"}, "methods": ["take"], "addresses": ["mem://a"]}, "z"
    )
    async with fleet(store, "a", "b?tag=x", "c?zone=eu") as (stub, _, _):
        assert await spread(stub) == {"a": 30}
        assert await spread(rpcfw.with_options(stub, metadata={"tag": "x"})) == {"b": 30}
        acme = rpcfw.with_options(stub, metadata={"tenant": b"acme", "tag": "x"})
        assert await spread(acme) == {"c": 30}
        assert await rpcfw.with_options(acme, route=(route := rpcfw.CallRoute())).take() == "a"
        assert "shop.Stock route z: selected 1 of 3 nodes" in str(route)


@virtual_time
async def test_rule_that_leaves_no_instance_is_logged_once_and_ignored(caplog):
    await (store := Store()).set("weight", 0, "mem://a")
    async with fleet(store, "a", "b") as (stub, _, _):
        assert await spread(stub) == {"b": 30}
        await store.set("weight", 0, "mem://b")
        assert (await spread(stub)).total() == 30
        await store.set("timeout_s", 3)
        await rpcfw.with_options(stub, route=(route := rpcfw.CallRoute())).name()
    assert "shop.Stock weight 0: ignored" in str(route)
    assert caplog.text.count("ignoring the rule 'shop.Stock weight 0'") == 1


@pytest.mark.parametrize("others", [(), ("mem://down",)], ids=["the only address", "the other is down"])
@pytest.mark.parametrize("has_version_rule", [False, True])
@virtual_time
async def test_disabled_instance_gets_no_calls_even_if_no_other_is_left(others, has_version_rule, caplog):
    await (store := Store()).set("disabled", True, "mem://a")
    if has_version_rule:
        await store.set("canary", {"percent": 10, "version": "2.0"})
    async with (
        serve(warehouse := Warehouse("a"), listen="mem://a"),
        connect("mem://a", *others, rules=TrafficRules(store)) as client,
    ):
        with pytest.raises(rpcfw.RpcError, match="no permitted instance is reachable") as raised:
            await client.stub(Stock).name()
        assert raised.value.details["rule"] == "shop.Stock disabled"
        assert warehouse.calls == 0
        await store.unset("disabled", "mem://a")
        assert await client.stub(Stock).name() == "a"


@virtual_time
async def test_call_waits_for_a_restarting_instance_instead_of_using_a_disabled_one():
    await (store := Store()).set("disabled", True, "mem://a")
    async with (
        serve(Warehouse("a"), listen="mem://a"),
        connect("mem://a", "mem://b", rules=TrafficRules(store)) as client,
    ):
        call = asyncio.ensure_future(client.stub(Stock).name())
        await asyncio.sleep(0.5)
        async with serve(Warehouse("b"), listen="mem://b"):
            assert await call == "b"


@virtual_time
async def test_rule_is_ignored_if_the_clients_routers_exclude_its_instances():
    await (store := Store()).set("canary", {**CANARY, "percent": 100})
    async with fleet(store, "a", "b?tag=new", cluster=rpcfw.ClusterOptions(routers=[ByTag()])) as (
        stub,
        _,
        client,
    ):
        await client.ready(Stock, 2)
        assert await spread(stub) == {"a": 30}


@virtual_time
async def test_call_that_fails_on_the_canary_is_retried_on_a_stable_instance():
    await (store := Store()).set("canary", {**CANARY, "percent": 100})
    async with fleet(store, "a", "b?tag=new") as (stub, services, _):
        services["b"].error = "broken"
        assert await stub.name() == "a"
        assert services["b"].calls == 1


@virtual_time
async def test_reload_keeps_open_breakers_and_the_balancers_position():
    await (store := Store()).set("balancer", "round_robin")
    options = rpcfw.ClusterOptions(breaker=lambda: ConsecutiveFailures(1), outlier=None)
    async with fleet(store, "a", "b", "c", cluster=options) as (stub, services, client):
        await client.ready(Stock, 3)
        names = []
        for number in range(3):
            names.append(await stub.name())
            await store.set("disabled", True, f"mem://other{number}")
        assert sorted(names) == ["a", "b", "c"]
        services["c"].error = "broken"
        for _ in range(3):  # one of these reaches c and is retried, wherever the rotation started
            await stub.name()
        calls = services["c"].calls
        await store.set("canary", {"percent": 100, "addresses": ["mem://c"]})
        assert set(await spread(stub)) == {"a", "b"}
        assert services["c"].calls == calls


@virtual_time
async def test_only_routing_rules_leave_the_fast_path(monkeypatch):
    await (store := Store()).set("timeout_s", 3)
    await store.set("retries", 1)
    async with fleet(store, "a", "b") as (stub, _, client):
        await client.ready(Stock, 2)
        await store.set("disabled", True, "mem://a")
        assert await stub.name() == "b"
        await store.unset("disabled", "mem://a")
        monkeypatch.setattr(client._cluster, "call_with_routing", None)
        assert await stub.name() in ("a", "b")


async def test_first_call_waits_for_the_instance_that_a_rule_selects():
    async def relay(reader, writer):
        await asyncio.sleep(0.1)
        upstream = await asyncio.open_connection("127.0.0.1", slow.endpoints[0].port)

        async def copy(source, sink):
            while data := await source.read(65536):
                sink.write(data)
            sink.close()

        await asyncio.gather(copy(reader, upstream[1]), copy(upstream[0], writer), return_exceptions=True)
        relayed.set()

    relayed = asyncio.Event()
    await (store := Store()).set("disabled", True, "mem://a")
    async with (
        serve(Warehouse("a"), listen="mem://a"),
        serve(Warehouse("b")) as slow,
        await asyncio.start_server(relay, "127.0.0.1", 0) as proxy,
    ):
        url = f"tcp://127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        options = rpcfw.ClusterOptions(attempt_s=30, wait_s=30)
        async with connect("mem://a", url, rules=TrafficRules(store), cluster=options) as client:
            assert await client.stub(Stock).name() == "b"
        await asyncio.wait_for(relayed.wait(), 30)


@virtual_time
async def test_enabled_instance_gets_calls_again_after_the_balancer_changes():
    await (store := Store()).set("weight", 200, "mem://a")
    async with fleet(store, "a", "b") as (stub, _, _):
        await store.set("disabled", True, "mem://a")
        assert await spread(stub) == {"b": 30}
        await store.set("disabled", False, "mem://a")
        await store.set("balancer", "smooth_weighted")
        assert await spread(stub) == {"a": 20, "b": 10}


@pytest.mark.slow
@virtual_time
async def test_no_call_fails_or_mixes_versions_during_1000_reloads():
    def version(number):
        rules = {"timeout_s": 100 + number, "disabled": {f"mem://{'ba'[number % 2]}": True}}
        return {"rpcfw": {"rules": {"services": {"shop.Stock": rules}}}}

    def pause(handler):
        async def handle(call):
            number = round(call.remaining_s(asyncio.get_running_loop())) - 100
            await asyncio.sleep(0.025)
            return number, await handler(call)

        return handle

    async def load():
        while not seen or seen[-1][0] < 1000:
            seen.append(await stub.name())

    seen = []
    await (store := Store()).update(lambda _: version(0))
    async with fleet(store, "a", "b", middleware=[pause]) as (stub, _, client), asyncio.TaskGroup() as group:
        await client.ready(Stock, 2)
        for _ in range(3):
            group.create_task(load())
        for number in range(1, 1001):
            await asyncio.sleep(0.01)
            await store.update(lambda _, number=number: version(number))
    assert len(seen) > 1000
    assert all(name == "ab"[number % 2] for number, name in seen)
