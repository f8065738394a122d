"""Timeout, retry and rate limit rules, and how clients and servers follow the store."""

import asyncio
import math

import httpx
import pytest

import rpcfw
import rpcfw.blocking
from rpcfw.config import ConfigError, TrafficRules
from rpcfw.config.rules import follower
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.middleware import only_for
from tests.config.rules.fleet import Stock, Store, Warehouse, closing, connect, fleet, serve, spread
from tests.support.virtual_time import virtual_time


def about(seconds):
    return pytest.approx(seconds, abs=0.01)


async def accepted(call, count=5):
    outcomes = await asyncio.gather(*(call() for _ in range(count)), return_exceptions=True)
    errors = [outcome for outcome in outcomes if isinstance(outcome, BaseException)]
    assert all(error.code is rpcfw.Code.RESOURCE_EXHAUSTED for error in errors)
    return count - len(errors)


@pytest.mark.parametrize("names", ["a", "ab"])
@virtual_time
async def test_timeout_precedence(names):
    await (store := Store()).set("timeout_s", 60)
    async with fleet(store, *names) as (stub, _, _):
        assert await stub.left_s() == about(60)
        await store.set("timeout_s", 2, method="left_s")
        assert await stub.left_s() == about(2)
        assert [left async for left in stub.lefts_s()] == [about(60)]
        assert await rpcfw.with_options(stub, timeout_s=10).left_s() == about(10)
        await rpcfw.with_options(stub, route=(route := rpcfw.CallRoute())).left_s()
        assert "shop.Stock/left_s timeout_s: 2" in str(route)


@virtual_time
async def test_inherited_deadline_limits_the_rule():
    class Front(Warehouse):
        async def left_s(self) -> float:
            return await stub.left_s()

    await (store := Store()).set("timeout_s", 60)
    async with (
        fleet(store, "a") as (stub, _, _),
        serve(Front(""), listen="mem://front"),
        connect("mem://front", timeout_s=20) as client,
    ):
        assert await client.stub(Stock).left_s() == about(20)


@pytest.mark.parametrize(("method", "calls"), [("name", 6), ("take", 1)])
@virtual_time
async def test_retries_never_repeat_a_call_that_may_have_run(method, calls):
    await (store := Store()).set("retries", 0)
    await store.set("retries", 5, method=method)
    async with fleet(store, "a") as (stub, services, _):
        services["a"].error = "broken"
        with pytest.raises(rpcfw.RpcError, match="broken"):
            await getattr(stub, method)()
        assert services["a"].calls == calls


@virtual_time
async def test_retries_apply_to_streams():
    rejected = []

    def reject(handler):
        async def handle(call):
            rejected.append(call)
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "busy", executed=False)

        return handle

    await (store := Store()).set("retries", 4)
    async with (
        serve(Warehouse("a"), listen="mem://a", middleware=[only_for(Stock, reject)]),
        connect("mem://a", rules=TrafficRules(store)) as client,
    ):
        with pytest.raises(rpcfw.RpcError, match="busy"):
            await anext(client.stub(Stock).names())
    assert len(rejected) == 5


@virtual_time
async def test_call_keeps_the_rules_that_it_started_with():
    def change_rules(handler):
        async def handle(call):
            await store.unset("disabled", "mem://a")
            await store.set("disabled", True, "mem://b")
            await store.set("retries", 0)
            return await handler(call)

        return handle

    await (store := Store()).set("disabled", True, "mem://a")
    await store.set("retries", 3)
    async with fleet(store, "a", "b", middleware=[change_rules]) as (stub, services, _):
        services["b"].error = "broken"
        with pytest.raises(rpcfw.RpcError, match="broken"):
            await stub.name()
        assert (services["a"].calls, services["b"].calls) == (0, 4)


@virtual_time
async def test_first_call_waits_for_a_slow_store():
    await (store := Store(delay_s=0.7)).set("timeout_s", 60)
    async with fleet(store, "a") as (stub, _, _):
        assert await stub.left_s() == about(60)


@pytest.mark.parametrize(("delay_s", "names"), [(0.7, {"b"}), (math.inf, {"a", "b"})])
@virtual_time
async def test_calls_wait_for_the_rules_without_async_with(delay_s, names):
    await (store := Store(delay_s)).set("disabled", True, "mem://a")
    async with serve(Warehouse("a"), listen="mem://a"), serve(Warehouse("b"), listen="mem://b"):
        client = connect("mem://a", "mem://b", rules=TrafficRules(store), timeout_s=0.2)
        async with closing(client):
            stub = client.stub(Stock)
            left_s, *replies = await asyncio.gather(stub.left_s(), *(stub.name() for _ in range(20)))
    assert left_s == about(0.2)
    assert {*replies} <= names


@virtual_time
async def test_a_call_is_not_sent_if_its_inherited_deadline_precedes_the_rules():
    class Front(Warehouse):
        async def name(self) -> str:
            return await inner.stub(Stock).name()

    async with (
        serve(back := Warehouse("a"), listen="mem://a"),
        closing(connect("mem://a", rules=TrafficRules(Store(delay_s=0.7)))) as inner,
        serve(Front(""), listen="mem://front"),
        connect("mem://front", timeout_s=0.2) as client,
    ):
        with pytest.raises(rpcfw.RpcError) as raised:
            await client.stub(Stock).name()
        await asyncio.sleep(1)
    assert (raised.value.code, back.calls) == (rpcfw.Code.DEADLINE_EXCEEDED, 0)


@virtual_time
async def test_a_call_does_not_exceed_its_timeout_if_earlier_rules_are_available():
    await (store := Store()).set("retries", 1)
    rules = TrafficRules(store)
    async with serve(Warehouse("a"), listen="mem://a"):
        async with connect("mem://a", rules=rules):
            store.delay_s = math.inf
        async with closing(connect("mem://a", rules=rules, timeout_s=0.2)) as client:
            assert await client.stub(Stock).left_s() == about(0.1)


async def test_a_blocking_client_waits_for_the_rules(monkeypatch):
    def call():
        with rpcfw.blocking.connect(server.endpoint, rules=TrafficRules(store), timeout_s=0.2) as client:
            return client.stub(Stock).left_s()

    monkeypatch.setattr(follower, "FIRST_READ_S", 60)
    await (store := Store(delay_s=0.3)).set("timeout_s", 600)
    async with serve(Warehouse("a")) as server:
        assert await asyncio.to_thread(call) > 500


@pytest.mark.parametrize("timeout_s", [0.2, None])
@virtual_time
async def test_calls_succeed_if_the_store_never_replies(timeout_s, caplog):
    async with fleet(Store(delay_s=math.inf), "a", timeout_s=timeout_s) as (stub, _, _):
        assert await stub.name() == "a"
        await asyncio.sleep(3)
    assert "continuing without them" in caplog.text


@virtual_time
async def test_rules_arrive_after_an_outage_and_survive_an_invalid_update():
    await (store := Store()).set("timeout_s", 60)
    store.is_down = True
    async with fleet(store, "a") as (stub, _, _):
        assert await stub.left_s() == about(10)
        store.is_down = False
        await store.set("retries", 1)
        await asyncio.sleep(2)
        assert await stub.left_s() == about(60)
        await store.update(lambda _: {"rpcfw": {"rules": {"services": {"shop.Stock": {"timeout_s": -1}}}}})
        await asyncio.sleep(2)
        assert await stub.left_s() == about(60)
    assert not store.watchers


@virtual_time
async def test_rate_limit_keeps_its_tokens_until_its_own_rule_changes():
    await (store := Store()).set("rate_limit", {"rate_per_s": 0.001, "burst": 2})
    await store.set("rate_limit", {"rate_per_s": 0.001, "burst": 4}, method="take")
    rules = TrafficRules(store)
    async with serve(Warehouse("a"), listen="mem://a", middleware=[rules]) as server:
        assert not server.has_lifespan
        async with connect("mem://a", rules=rules):
            pass  # the server continues to follow the rules
        async with connect("mem://a") as client:
            stub = client.stub(Stock)
            assert (await accepted(stub.name), await accepted(stub.take)) == (2, 4)
            await store.set("timeout_s", 3)
            assert await accepted(stub.name) == 0
            await store.set("rate_limit", {"rate_per_s": 0.001, "burst": 3, "per_caller": True})
            assert (await accepted(stub.name), await accepted(stub.take)) == (3, 0)
            await store.unset("rate_limit")
            assert await accepted(stub.name) == 5
    assert not store.watchers


@pytest.mark.both_loops(uvloop="scenarios")
async def test_rate_limit_is_shared_by_all_protocols():
    await (store := Store()).set("rate_limit", {"rate_per_s": 0.001, "burst": 1})
    async with serve(Warehouse("a"), protocols=[Http(), Grpc()], middleware=[TrafficRules(store)]) as server:
        port = server.endpoints[0].port
        async with httpx.AsyncClient(trust_env=False) as http:
            url = f"http://127.0.0.1:{port}/shop.Stock/name"
            assert [(await http.post(url, json={})).status_code for _ in range(2)] == [200, 429]
        for scheme in ("tcp", "grpc"):
            async with connect(f"{scheme}://127.0.0.1:{port}") as client:
                stub = client.stub(Stock)
                assert await accepted(stub.name) == await accepted(lambda stub=stub: anext(stub.names())) == 0


async def test_grpc_client_follows_rules():
    async with (
        serve(a := Warehouse("a"), protocols=[Grpc()]) as one,
        serve(b := Warehouse("b"), protocols=[Grpc()]) as two,
    ):
        urls = [f"grpc://127.0.0.1:{server.endpoints[0].port}" for server in (one, two)]
        await (store := Store()).set("disabled", True, urls[0])
        await store.set("timeout_s", 600)
        await store.set("retries", 1)
        async with connect(*urls, rules=TrafficRules(store)) as client:
            stub = client.stub(Stock)
            assert await spread(stub, 10) == {"b": 10}
            assert all(500 < left < 601 for left in [await stub.left_s(), *[n async for n in stub.lefts_s()]])
            b.calls, b.error = 0, "broken"
            with pytest.raises(rpcfw.RpcError, match="broken"):
                await stub.name()
            assert (a.calls, b.calls) == (0, 2)


async def test_blocking_client_shares_rules_with_a_server(tmp_path):
    def call():
        with rpcfw.blocking.connect(server.endpoints[0], rules=rules) as client:
            return client.stub(Stock).left_s()

    (path := tmp_path / "rules.toml").write_text('[rpcfw.rules.services."shop.Stock"]\ntimeout_s = 600\n')
    rules = TrafficRules(path)
    async with serve(Warehouse("a"), middleware=[rules]) as server:
        assert 500 < await asyncio.to_thread(call) < 601


async def test_misplaced_rules_are_rejected():
    with pytest.raises(TypeError, match="TrafficRules"):
        connect("mem://a", rules="rules.toml")
    async with connect("mem://a", middleware=[TrafficRules(Store())]) as client:
        with pytest.raises(TypeError, match="rules=rules"):
            await client.stub(Stock).name()


async def test_rules_in_files_apply_while_the_store_is_down(tmp_path):
    with pytest.raises(ConfigError, match=r"rules\.toml"):
        TrafficRules(tmp_path / "rules.toml")
    (path := tmp_path / "rules.toml").write_text('[rpcfw.rules.services."shop.Stock"]\ntimeout_s = 600\n')
    (store := Store()).is_down = True
    async with (
        serve(Warehouse("a"), listen="mem://a"),
        connect("mem://a", rules=TrafficRules(path, store)) as client,
    ):
        assert await client.stub(Stock).left_s() > 500
