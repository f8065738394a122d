"""Exclusion wins over suspicion, `force` turns the fallback off, and rules that match nothing are reported."""

import asyncio
import time
import types

import pytest

import rpcfw
from rpcfw.config import TrafficRules
from rpcfw.config.rules.matching import unmatched
from rpcfw.config.rules.model import Rules
from rpcfw.middleware import Failback
from rpcfw.registry import MemoryRegistry, Registration
from rpcfw.testing import simulate
from tests.config.rules.fleet import SERVICE, Stock, Store, Warehouse, connect, fleet, serve, spread
from tests.config.rules.simulation import scenario
from tests.config.rules.test_routing import virtual_time


@pytest.mark.slow
def test_no_call_reaches_an_excluded_instance():
    assert sum(simulate(scenario, seed=seed) for seed in range(10)) > 1000


@pytest.mark.parametrize("names", ["a", "ab"])
@virtual_time
async def test_a_forced_rule_fails_the_call_and_is_named(names):
    await (store := Store()).set("route", {"labels": {"zone": "eu"}, "force": True}, "eu")
    async with fleet(store, *names) as (stub, services, _):
        with pytest.raises(rpcfw.RpcError, match=r"UNAVAILABLE.*shop\.Stock route eu") as caught:
            await stub.name()
    assert (caught.value.details["rule"], caught.value.executed) == ("shop.Stock route eu", False)
    assert not any(each.calls for each in services.values())


@virtual_time
async def test_a_timeout_names_its_rule_but_not_if_the_call_has_its_own():
    await (store := Store()).set("timeout_s", 1)
    async with fleet(store, "a") as (stub, services, _):
        services["a"].name = asyncio.Event().wait
        for call, rule in (
            (stub.take, "shop.Stock timeout_s"),
            (lambda: anext(stub.names()), "shop.Stock timeout_s"),
            (rpcfw.with_options(stub, timeout_s=2).take, None),
        ):
            with pytest.raises(rpcfw.RpcError, match="DEADLINE") as caught:
                await call()
            assert caught.value.details.get("rule") == rule


@pytest.mark.slow_cases
@pytest.mark.parametrize("enabled", "abcd")
@virtual_time
async def test_a_subset_grows_until_it_has_a_permitted_instance(enabled):
    store = Store()
    for name in "abcd".replace(enabled, ""):
        await store.set("disabled", True, f"mem://{name}")
    async with fleet(store, *"abcd", cluster=rpcfw.ClusterOptions(subset=1)) as (stub, _, _):
        assert await spread(stub) == {enabled: 30}


@virtual_time
async def test_the_handshake_provides_the_version_and_a_typo_is_logged_once(caplog):
    await (store := Store()).set("canary", {"percent": 0, "version": "1.0", "labels": {"x": "y"}})
    await store.set("retries", 1, method="nmae")
    async with fleet(store, "a", "b?x=y") as (stub, _, client):
        await client.ready(Stock, 2)
        for _ in range(3):
            assert await spread(stub) == {"a": 30}
            await asyncio.sleep(5)
    assert caplog.text.count("matches nothing") == caplog.text.count("'shop.Stock/nmae retries'") == 1


@pytest.mark.parametrize(
    ("target", "table", "reason"),
    [
        (
            SERVICE,
            {"disabled": {"tcp://a:1": True}},
            "no instance has the address tcp://a:1; they have grpc://a:1",
        ),
        (SERVICE, {"canary": {"percent": 0, "version": "2"}}, "have no version"),
        (SERVICE, {"canary": {"percent": 0, "labels": {"zone": "ue"}}}, "they have zone=eu"),
        (SERVICE, {"route": {"a": {"methods": ["tkae"], "labels": {"zone": "eu"}}}}, "no method tkae"),
        (SERVICE, {"by_tag": "tag"}, "the label tag"),
        ("shop.Stok", {"retries": 1}, "did you mean shop.Stock"),
        ("pay.Cards/take", {"retries": 1}, "no service pay.Cards"),
        ("shop.Stock.tkae", {"retries": 1}, "no such method"),
        ("shop.Stock.take", {"balancer": "round_robin"}, "does not apply to a method"),
    ],
)
def test_the_reason_names_what_is_missing(target, table, reason):
    instances = {SERVICE: [Registration(SERVICE, rpcfw.Endpoint.parse("grpc://a:1?zone=eu"), version="")]}
    rules = Rules(services={target: table, "/shop.Stock/Take": {"retries": 1}})
    (found,) = unmatched(rules, instances, {SERVICE: ["take"]}).values()
    assert reason in found


@pytest.mark.slow_cases
@pytest.mark.parametrize("subset", [None, 1, 2])
@pytest.mark.parametrize("zone", ["eu", "nowhere"])
@pytest.mark.parametrize("tag", ["", "unknown"])
@virtual_time
async def test_a_route_or_tag_does_not_bypass_a_rolled_back_canary(subset, zone, tag):
    await (store := Store()).set("canary", {"percent": 0, "labels": {"track": "new"}})
    await store.set("route", {"labels": {"zone": zone}}, "near")
    await store.set("by_tag", "tag")
    names = "eu?zone=eu", "bad?zone=eu&track=new", "dev?tag=dev"
    async with fleet(store, *names, cluster=rpcfw.ClusterOptions(subset=subset)) as (stub, _, _):
        assert await spread(rpcfw.with_options(stub, metadata={"tag": tag})) == {"eu": 30}


@virtual_time
async def test_a_forced_version_applies_to_the_first_call_to_a_single_server():
    await (store := Store()).set("canary", {"percent": 0, "version": "1.0", "force": True})
    async with fleet(store, "a") as (stub, _, _):
        with pytest.raises(rpcfw.RpcError, match="canary 0%"):
            await stub.take()


@pytest.mark.parametrize("is_late", [False, True])
@virtual_time
async def test_failback_delivers_by_the_current_rules(is_late):
    @rpcfw.service(SERVICE)
    class Notes:
        def __init__(self):
            self.count = 0

        async def note(self) -> None:
            self.count += 1

    def reject(handler):
        async def handle(call):
            if is_busy:
                raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "busy", executed=False)
            return await handler(call)

        return handle

    store, kept, drained, is_busy = Store(), Notes(), Notes(), True
    await store.set("disabled", not is_late, "mem://b")
    async with (
        serve(kept, listen="mem://a"),
        serve(drained, listen="mem://b"),
        Failback() as failback,
        connect("mem://a", "mem://b", rules=TrafficRules(store), middleware=[failback, reject]) as client,
    ):
        for _ in range(30):
            await client.stub(Notes).note()
        await store.set("disabled", True, "mem://b")
        is_busy = False
        await asyncio.sleep(60)
    assert (kept.count, drained.count) == (30, 0)


@pytest.mark.slow
@pytest.mark.parametrize("percent", [0, 10])
@virtual_time
async def test_an_edit_does_not_turn_a_route_into_a_preview(percent):
    canary = {"labels": {"track": "new"}}
    await (store := Store()).set("canary", canary | {"percent": percent})
    await store.set("route", {"labels": {"zone": "eu"}}, "near")
    registry, urls = MemoryRegistry(), ["mem://eu?zone=eu", "mem://bad?zone=eu&track=new", "mem://us"]
    listed = [Registration(SERVICE, rpcfw.Endpoint.parse(url)) for url in urls]
    async with (
        fleet(Store(), "eu", "bad", "us"),
        connect(registry, rules=TrafficRules(store)) as client,
        registry.register(listed[1]),
        registry.register(listed[2]),
    ):
        async with registry.register(listed[0]):
            await client.ready(Stock, 3)
            await spread(client.stub(Stock))
        await asyncio.sleep(600)
        await store.set("canary", canary | {"percent": 0})
        await store.set("disabled", False, "mem://other")
        assert await spread(client.stub(Stock)) == {"us": 30}


@virtual_time
async def test_first_calls_follow_slow_rules(caplog):
    await (store := Store(delay_s=1)).set("disabled", True, "mem://b")
    async with fleet(store, "a", "b", timeout_s=0.2) as (stub, _, _):
        assert (await spread(stub), caplog.text) == ({"a": 30}, "")
        lazy = connect("mem://a", "mem://b", rules=TrafficRules(store), timeout_s=0.2)
        names = await asyncio.gather(*(lazy.stub(Stock).name() for _ in range(30)))
        await lazy.close()
    assert ({*names}, caplog.text) == ({"a"}, "")


@virtual_time
async def test_a_subset_grows_until_it_finds_a_version():
    @rpcfw.service(SERVICE, version="1.1")
    class Newer:
        async def name(self) -> str:
            return "new"

    await (store := Store()).set("canary", {"percent": 100, "version": "1.1", "force": True})
    async with fleet(Store(), *"abcde"), serve(Newer(), listen="mem://f"):
        for _ in range(5):
            urls, cluster = [f"mem://{name}" for name in "abcdef"], rpcfw.ClusterOptions(subset=1)
            async with connect(*urls, rules=TrafficRules(store), cluster=cluster) as client:
                assert await client.stub(Stock).name() == "new"


def test_a_call_does_not_wait_for_a_hung_canary_until_its_deadline():
    async def main(simulation):
        async def run(*_):
            async with rpcfw.serve(Warehouse("hung"), listen="tcp://hung:7000"):
                await asyncio.Event().wait()

        await (store := Store()).set("canary", {"percent": 100, "labels": {"tag": "new"}})
        simulation.host("hung", run)
        await asyncio.sleep(1)
        simulation.pause("hung")
        async with (
            rpcfw.serve(Warehouse("a"), listen="tcp://127.0.0.1:7001") as server,
            rpcfw.connect(
                server.endpoint, "tcp://hung:7000?tag=new", rules=TrafficRules(store), timeout_s=0.3
            ) as client,
        ):
            return {await client.stub(Stock).name() for _ in range(30)}

    assert simulate(main, seed=1) == {"a"}


@virtual_time
async def test_a_reopened_client_keeps_the_rules_of_an_emptied_file_and_accepts_an_old_edit(
    tmp_path, monkeypatch
):
    def table(name):
        return f'[rpcfw.rules.services."{SERVICE}".disabled]\n"mem://{name}" = true\n'

    async def without_thread(function, *arguments):
        return function(*arguments)

    monkeypatch.setattr(
        asyncio, "to_thread", without_thread
    )  # virtual time cannot wait for the history's write
    (path := tmp_path / "rules.toml").write_text(table("b"))
    rules, now = TrafficRules(path), time.time()
    monkeypatch.setattr(
        "rpcfw.config.files.time", types.SimpleNamespace(time=lambda: now + 600, time_ns=time.time_ns)
    )
    async with fleet(Store(), "a", "b"):
        for text, expected in (table("b"), "a"), ("", "a"), (table("a"), "b"):
            path.write_text(text)
            async with connect("mem://a", "mem://b", rules=rules) as client:
                assert await spread(client.stub(Stock)) == {expected: 30}
