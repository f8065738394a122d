"""A follow-up reaches the database of its step, or the transaction says that it has not."""

import asyncio
import contextlib
import random
import sqlite3
import types

import pytest
from sqlalchemy import text

import rpcfw
from rpcfw import transactions as tx
from rpcfw._core.interface.dependencies import warn_once
from rpcfw.auth import BearerToken, Login, Principal, StaticTokens
from rpcfw.balancer import ConsistentHash, LeastInFlight, RoundRobin
from rpcfw.config import TrafficRules, open_source
from rpcfw.config.rules.editing import set_rule
from rpcfw.middleware import Broadcast, Failsafe, only_for
from rpcfw.registry import Registration
from rpcfw.registry.memory import MemoryRegistry
from rpcfw.transactions import _application, _link
from rpcfw.transactions._store import new_id
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.seed import SEED
from tests.transactions.shop import App, Order, Shop, eventually, raising

pytestmark = pytest.mark.scenarios


@rpcfw.service
class Cards:
    """An external step with a long timeout. It and its compensation return once `gate` is set."""

    def __init__(self):
        self.charges, self.refunds, self.gate = asyncio.Queue(), asyncio.Queue(), asyncio.Event()
        self.gate.set()

    @tx.step(external=True, timeout_s=1000)
    async def charge(self) -> None:
        self.charges.put_nowait(self)
        await self.gate.wait()

    @tx.compensate(charge)
    async def refund(self) -> None:
        self.refunds.put_nowait(self)
        await self.gate.wait()


def participant(folder, name, database=None, **options):
    (folder / name).mkdir(exist_ok=True)
    return App(f"sqlite:///{folder}/{database or name}.db", folder / name, **options)


def coordinator(folder, servers, retry_s=1000, interface=Shop, **options):
    app = tx.Transactions(
        "orders", SqlAlchemyStore(f"sqlite:///{folder}/orders.db"), retry_s=retry_s, lease_s=1000
    )
    addresses = (each.address if isinstance(each, App) else each for each in servers)
    return app, app.stub(interface, *addresses, **{"balancer": RoundRobin(), **options})


def pinned(stub, server):
    return rpcfw.with_options(stub, route=rpcfw.CallRoute(pinned=server.address))


async def clone(folder):
    async with participant(folder, "a"):
        with contextlib.closing(sqlite3.connect(folder / "a.db")) as source:
            source.execute("VACUUM INTO ?", [f"{folder}/b.db"])


async def crash_after_a_step(folder, server):
    app, stub = coordinator(folder, [server])
    with contextlib.suppress(KeyError):
        async with app, app.saga(id="order"):
            await stub.pay(Order(cents=30))
            await app.__aexit__()
            raise KeyError


async def forget_places(app):
    async with app.begin() as db:
        await db.execute(text("UPDATE rpcfw_transactions SET state = replace(state, 'rows', 'x')"))


async def after_first_attempt(app, id):
    async def check():
        status = await app.status(id)
        return (status.is_finished or status.error) and status

    return await eventually(check)


async def finished(app, id):
    async def check():
        return (await app.status(id)).is_finished

    await eventually(check)


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["commit", "abort", "crash", "crash without destinations"])
@pytest.mark.parametrize("layout", ["shared", "sharded", "cloned"])
async def test_random_steps_balance_in_each_database(tmp_path, layout, ending):
    if layout == "cloned":
        await clone(tmp_path)
    rng, spent = random.Random(f"{SEED} {layout} {ending}"), 0
    async with participant(tmp_path, "a") as a, participant(tmp_path, "b", "a" * (layout == "shared")) as b:
        app, stub = coordinator(tmp_path, [a, b])
        async with app:
            with contextlib.suppress(KeyError):
                async with app.saga(id="order"):
                    while spent < 60:
                        spent += (cents := rng.randint(1, 9))
                        await (stub.hold(cents) if rng.random() < 0.5 else stub.pay(Order(cents=cents)))
                    if ending.startswith("crash"):
                        await app.__aexit__()
                    if ending != "commit":
                        raise KeyError
        app, _ = coordinator(tmp_path, [b, a])
        if ending == "crash without destinations":
            await forget_places(app)
        async with app:
            status = await app.wait("order")
        changes = [100 - await each.value() for each in ([a] if layout == "shared" else [a, b])]
    assert (status.is_finished, status.error) == (True, "")
    assert (min(changes) >= 0, sum(changes)) == (True, spent * (ending == "commit"))


@pytest.mark.slow_cases
@pytest.mark.parametrize("database", ["a", "b"])
async def test_only_a_server_with_the_same_database_replaces_one_that_is_gone(tmp_path, database):
    async with participant(tmp_path, "a") as a:
        await crash_after_a_step(tmp_path, a)
    async with participant(tmp_path, "b", database) as b, coordinator(tmp_path, [b], 0.001)[0] as app:
        status = await app.wait("order")
        assert (status.is_stuck, "database" in status.error) == (database == "b",) * 2
        assert await b.value() == 100


async def test_a_repeated_step_does_not_run_in_a_second_database(tmp_path):
    def repeat(handler):
        async def call(call):
            result = await handler(call)
            for _ in range(4):
                with contextlib.suppress(rpcfw.RpcError):
                    await handler(call)
            return result

        return call

    async with participant(tmp_path, "a") as a, participant(tmp_path, "b") as b:
        app, stub = coordinator(tmp_path, [a, b], middleware=[repeat])
        async with app, app.saga():
            await stub.pay(Order(cents=30))
        assert await a.value() + await b.value() == 170


async def test_an_address_can_get_another_database(tmp_path):
    app, stub = coordinator(tmp_path, [participant(tmp_path, "a")], wait_for_ready=True)
    async with app:
        for database in "ab":
            async with participant(tmp_path, "a", database) as server:
                async with app.saga() as id:
                    await stub.hold(1)
                await finished(app, id)
                assert server.service.events == ["keep"]


async def test_a_step_whose_record_is_lost_is_not_reported_as_undone(tmp_path):
    async with App(f"sqlite:///{tmp_path}/a.db", tmp_path, Cards(), retry_s=0.001) as app:
        async with app.aborted() as id:
            await app.stub.charge()
            async with app.transactions.begin() as db:
                await db.execute(text("DELETE FROM rpcfw_steps"))
        assert "no record" in (await app.wait(id)).error


@pytest.mark.parametrize("error", [OSError("no token"), asyncio.CancelledError()], ids=repr)
async def test_any_error_of_a_follow_up_call_is_logged_and_retried(tmp_path, error, caplog):
    errors = [error]

    def fail_once(handler):
        async def call(call):
            if call.method.name != "pay" and errors:
                raise errors.pop()
            return await handler(call)

        return call

    async with App(f"sqlite:///{tmp_path}/a.db", tmp_path, client={"middleware": [fail_once]}) as app:
        async with app.aborted() as id:
            await app.stub.pay(Order(cents=30))
        await finished(app.transactions, id)
        assert (await app.value(), type(error).__name__ in caplog.text) == (100, True)


def failing_once():
    errors = [rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "a short outage")]

    async def hook(_):
        if errors:
            raise errors.pop()

    return hook


@pytest.mark.parametrize("result", [None, ""])
async def test_failsafe_does_not_hide_a_failed_compensation(file, tmp_path, result):
    async with App(file, tmp_path, client={"middleware": [Failsafe(result=result)]}) as app:
        app.service.hooks["refund"] = failing_once()
        async with app.aborted() as id:
            await app.stub.pay(Order(cents=30))
        await finished(app.transactions, id)
        assert (app.service.events, await app.value()) == (["pay", "refund"], 100)


async def test_a_copied_shard_does_not_confirm_the_undo_of_a_shard_that_is_down(tmp_path):
    await clone(tmp_path)
    async with participant(tmp_path, "a") as a:
        await crash_after_a_step(tmp_path, a)
    async with participant(tmp_path, "b") as b, coordinator(tmp_path, [a, b])[0] as app:
        assert not (await after_first_attempt(app, "order")).is_finished
        async with participant(tmp_path, "a") as a:
            await finished(app, "order")
            assert (await a.value(), await b.value()) == (100, 100)


@pytest.mark.slow_cases
@pytest.mark.parametrize("registers", ["late", "never"])
async def test_a_saga_without_a_stored_place_waits_for_its_shard_to_register(
    tmp_path, monkeypatch, caplog, registers
):
    monkeypatch.setattr(_link, "_REGISTRATION_S", 1000)
    async with participant(tmp_path, "a") as a, participant(tmp_path, "b") as b:
        await crash_after_a_step(tmp_path, a)
        app, _ = coordinator(tmp_path, [registry := MemoryRegistry()])
        await forget_places(app)
        async with contextlib.AsyncExitStack() as stack:

            async def register(shard):
                for spec in shard.server.specs:
                    await stack.enter_async_context(
                        registry.register(Registration(spec.name, shard.server.endpoint))
                    )

            await register(b)
            await stack.enter_async_context(app)
            assert "waiting for others to register" in (await after_first_attempt(app, "order")).error
            if registers == "late":
                await register(a)
            else:
                monkeypatch.setattr(_link, "_REGISTRATION_S", 0)
            await finished(app, "order")
        expected = (100, False) if registers == "late" else (70, True)
        assert (await a.value(), "check its data" in caplog.text) == expected


async def test_a_retry_returns_to_its_shard(tmp_path):
    fail, attempts = failing_once(), []
    async with (
        participant(tmp_path, "a") as a,
        participant(tmp_path, "b") as b,
        participant(tmp_path, "c") as c,
    ):
        for shard in (a, b, c):
            shard.service.hooks["pay"] = lambda db, shard=shard: attempts.append(shard) or fail(db)
        app, stub = coordinator(tmp_path, [a, b, c], balancer=ConsistentHash(lambda call: b"ada"))
        async with app, app.saga():
            await stub.pay(Order(cents=30))
        assert (attempts, await attempts[0].value()) == (attempts[:1] * 2, 70)


async def test_a_step_that_was_never_sent_does_not_wait_for_its_database(tmp_path):
    app, stub = coordinator(tmp_path, [a := participant(tmp_path, "a")])
    async with app:
        async with a, app.saga():
            await stub.pay(Order(cents=30))
        with pytest.raises(rpcfw.RpcError):  # the client now knows that its connection is closed
            await stub.nested()
        with pytest.raises(tx.Aborted):
            async with app.saga(id="order"):
                await stub.hold(1)
        async with participant(tmp_path, "a", "b"):
            await finished(app, "order")


async def test_a_hung_shard_does_not_block_the_follow_ups_of_another(tmp_path, monkeypatch):
    monkeypatch.setattr(_link, "_MAX_CONCURRENT_ACTIONS", 1)
    monkeypatch.setattr("rpcfw.transactions._instance._FIRST_TIMEOUT_S", 1000)
    hung, healthy = (participant(tmp_path, name, service=Cards()) for name in "ab")
    app, stub = coordinator(tmp_path, [hung, healthy], interface=Cards)
    async with hung, healthy, app, asyncio.timeout(60):
        for shard in (hung, healthy):
            with contextlib.suppress(KeyError):
                async with app.saga() as id:
                    await pinned(stub, shard).charge()
                    hung.service.gate.clear()
                    raise KeyError
            await shard.service.refunds.get()
        await finished(app, id)
        hung.service.gate.set()
        await app.wait_idle(60)


async def test_the_balancer_counts_steps_that_wait_for_the_log(tmp_path):
    a, b = (participant(tmp_path, name, service=Cards()) for name in "ab")
    b.service.charges, b.service.gate = charges, gate = a.service.charges, a.service.gate
    app, stub = coordinator(tmp_path, [a, b], interface=Cards, balancer=LeastInFlight())
    async with a, b, app, app.saga(), asyncio.TaskGroup() as tasks:
        gate.clear()
        servers = []
        for burst in ([pinned(stub, each) for each in (a, a, b)], [stub] * 7):
            for each in burst:
                tasks.create_task(each.charge())
            servers += [await charges.get() for _ in burst]
        gate.set()
    assert servers.count(a.service) == 5


@pytest.fixture
def visible_probes(monkeypatch):
    """Pass `database` to the server's middleware, which then sees the calls that a proxy would see."""
    monkeypatch.setattr(_application, "_DatabaseName", lambda *_: lambda handler: handler)


async def test_concurrent_steps_ask_for_the_database_once(file, tmp_path, visible_probes):
    calls = []

    def observe(handler):
        return lambda call: calls.append(call.method.name) or handler(call)

    async with App(file, tmp_path, server={"middleware": [observe]}) as app, app.saga():
        await asyncio.gather(*(app.stub.pay(Order(cents=1)) for _ in range(3)))
    assert calls.count("database") == 1


async def test_follow_ups_keep_the_call_order_if_a_later_step_is_sent_first(file, tmp_path):
    overtaken, confirmed = asyncio.Event(), []

    def delay(handler):
        async def call(call):
            if call.method.name == "hold" and call.arguments == (1,):
                await overtaken.wait()
            result = await handler(call)
            overtaken.set()
            return result

        return call

    @rpcfw.service
    class Seats:
        @tx.reservation(external=True)
        async def hold(self, seat: int) -> None: ...

        @tx.confirm(hold)
        async def keep(self, seat: int) -> None:
            confirmed.append(seat)

        @tx.cancel(hold)
        async def release(self) -> None: ...

    async with App(file, tmp_path, Seats(), client={"middleware": [delay]}) as app:
        async with app.saga() as id:
            await asyncio.gather(app.stub.hold(1), app.stub.hold(2))
        await finished(app.transactions, id)
    assert confirmed == [1, 2]


async def test_a_step_cannot_be_broadcast_to_several_shards(tmp_path):
    async with participant(tmp_path, "a") as a, participant(tmp_path, "b") as b:
        app, stub = coordinator(tmp_path, [a, b], middleware=[Broadcast()])
        async with app:
            with pytest.raises(tx.Aborted) as caught:
                async with app.saga(id="order"):
                    await stub.hold(30)
            await finished(app, "order")
        assert "cannot be broadcast" in str(caught.value.__cause__)
        assert (await a.value(), await b.value()) == (100, 100)


async def test_shards_that_refuse_to_name_their_database_are_all_compensated(
    tmp_path, caplog, visible_probes
):
    warn_once.cache_clear()
    lose_reply = failing_once()

    def allow_list(handler):
        async def call(call):
            if call.method.name == "database":
                raise rpcfw.RpcError(rpcfw.Code.PERMISSION_DENIED, "not allowed")
            result = await handler(call)
            await lose_reply(call)
            return result

        return call

    a, b = (participant(tmp_path, name, server={"middleware": [allow_list]}) for name in "ab")
    app, stub = coordinator(tmp_path, [a, b])
    async with a, b, app:
        with contextlib.suppress(KeyError):
            async with app.saga(id="order"):
                await stub.pay(Order(cents=30))
                raise KeyError
        await finished(app, "order")
        assert (await a.value(), await b.value()) == (100, 100)
    assert "Shop.Transactions/database was rejected" in caplog.text


async def test_a_follow_up_that_has_failed_on_every_replica_finds_the_one_that_recovers(tmp_path):
    async with participant(tmp_path, "a") as a, participant(tmp_path, "b", "a") as b:
        a.service.hooks["refund"], b.service.hooks["refund"] = raising(OSError), failing_once()
        await crash_after_a_step(tmp_path, a)
        async with coordinator(tmp_path, [a, b])[0] as app:
            await finished(app, "order")
        assert (b.service.events, await b.value()) == (["refund"], 100)


async def test_a_renamed_database_confirms_the_undo_of_a_step_that_has_rolled_back(tmp_path):
    app, stub = coordinator(tmp_path, [a := participant(tmp_path, "a")])
    a.service.hooks["pay"] = raising(ZeroDivisionError)
    with contextlib.suppress(KeyError):
        async with a, app, app.saga(id="order"):
            await stub.hold(30)
            with pytest.raises(rpcfw.RpcError):
                await stub.pay(Order(cents=1))
            await app.__aexit__()
            raise KeyError
    await clone(tmp_path)
    async with participant(tmp_path, "a", "b") as renamed:
        assert await renamed.value() == 70
        async with coordinator(tmp_path, [renamed])[0] as app:
            await finished(app, "order")
        assert await renamed.value() == 100


async def test_a_retry_passes_other_shards_to_reach_a_replica_of_its_own(tmp_path):
    class InOrder(RoundRobin):
        def pick(self, nodes, call):
            return min(nodes, key=lambda node: node.address)

    a, b, c, replica = servers = [participant(tmp_path, *names) for names in ("aa", "bb", "cc", "da")]
    a.service.hooks["pay"] = raising(rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "a long outage"))
    app, stub = coordinator(tmp_path, servers, balancer=InOrder())
    async with a, b, c, replica, app:
        for each in servers:  # connect, so that the balancer is offered all of them
            await pinned(stub, each).nested()
        async with app.saga():
            await stub.pay(Order(cents=30))
        assert [await each.value() for each in servers] == [70, 100, 100, 70]


async def test_a_step_stays_on_its_shard_after_its_token_is_replaced(tmp_path):
    tokens, fail, attempts = ["valid" * 8, "revoked" * 8], failing_once(), []
    login = Login(StaticTokens({tokens[0]: Principal("orders", roles=frozenset({"transactions"}))}))
    a, b = (participant(tmp_path, name, server={"middleware": [login]}) for name in "ab")
    for shard in (a, b):
        shard.service.hooks["pay"] = lambda db, shard=shard: attempts.append(shard) or fail(db)
    app, stub = coordinator(tmp_path, [a, b], middleware=[BearerToken(tokens.pop)])
    async with a, b, app, app.saga():
        await stub.pay(Order(cents=30))
    assert (tokens, attempts) == ([], attempts[:1] * 2)


@pytest.mark.slow_cases
@pytest.mark.parametrize("needs_metadata", [False, True])
async def test_follow_ups_prefer_the_servers_that_routers_allow(tmp_path, needs_metadata):
    class Router:
        def route(self, nodes, call):
            wanted = call.metadata["server"] if needs_metadata else b.address
            return [node for node in nodes if node.address == wanted]

    def label(handler):
        return lambda call: handler(call.with_metadata({"server": b.address}))

    async with participant(tmp_path, "a") as a:
        await crash_after_a_step(tmp_path, a)
    async with participant(tmp_path, "b", "a") as b, participant(tmp_path, "c", "a") as c:
        app, _ = coordinator(
            tmp_path, [c, b], middleware=[label], cluster=rpcfw.ClusterOptions(routers=[Router()])
        )
        async with app:
            await finished(app, "order")
        assert await b.value() == 100
        assert needs_metadata or b.service.events == ["refund"]


@pytest.mark.slow_cases
@pytest.mark.parametrize("diverts", [False, True])
@pytest.mark.parametrize(
    "scope", [lambda each: each, lambda each: only_for(Shop, each)], ids=["plain", "scoped"]
)
async def test_a_step_that_fails_in_a_middleware_is_undone_while_a_replica_is_down(tmp_path, scope, diverts):
    def fails(handler):
        async def send(call):
            if call.method.name != "pay":
                return await handler(call)
            if diverts:
                await other.handler(call)
            raise KeyError

        return send

    async with participant(tmp_path, "a") as a, rpcfw.connect(a.address) as other:
        app, stub = coordinator(tmp_path, [a, f"unix://{tmp_path}/down"], middleware=[scope(fails)])
        async with app:
            with contextlib.suppress(KeyError):
                async with app.saga(id="order"):
                    await stub.pay(Order(cents=30))
            await finished(app, "order")
        assert a.service.events == ["pay", "refund"] * diverts


async def test_a_graceful_shutdown_waits_for_a_local_follow_up(tmp_path):
    (app, stub), shop, started = coordinator(tmp_path, []), Shop(), asyncio.Event()
    shop.hooks["mail"] = lambda _: started.set() or asyncio.sleep(0.2)
    async with app.serve(shop, grace_s=60):
        async with app.saga():
            await stub.mail("ada")
        await started.wait()
    assert shop.events == ["mail"]


async def test_a_servers_middleware_sees_the_token_of_a_step_once(file, tmp_path):
    tokens = []
    sign = lambda handler: lambda call: handler(call.with_metadata({"token": call.method.name}))  # noqa: E731
    check = lambda handler: lambda call: tokens.append(call.metadata["token"]) or handler(call)  # noqa: E731
    async with (
        App(file, tmp_path, client={"middleware": iter([sign])}, server={"middleware": [check]}) as app,
        app.saga(),
    ):
        await app.stub.pay(Order(cents=1))
    assert tokens == ["pay"]


async def test_a_graceful_shutdown_lets_a_local_handler_finish_its_saga(tmp_path):
    (app, stub), shop, started = coordinator(tmp_path, []), Shop(), asyncio.Event()

    async def buy(_):
        started.set()
        await asyncio.sleep(0.2)
        async with app.saga():
            await stub.pay(Order(cents=1))

    shop.hooks["nested"] = buy
    app.route(topic := tx.Topic("orders", int), lambda _: stub.nested())
    async with app.serve(shop, grace_s=60):
        async with app.begin() as db:
            await db.execute(text("CREATE TABLE account (cents INTEGER)"))
            for number in range(2):
                await app.send(db, topic, number, key="key")
        await started.wait()
    assert shop.events == ["pay", "nested"]


@pytest.mark.parametrize("has_address", [False, True])
async def test_each_absence_of_an_unknown_shard_gets_the_whole_wait(tmp_path, monkeypatch, has_address):
    async with participant(tmp_path, "b") as b:
        app, _ = coordinator(tmp_path, [registry := MemoryRegistry()])
        async with registry.register(Registration("Shop.Transactions", b.server.endpoint)), app:
            undo = types.SimpleNamespace(gid="order", branch=new_id(), method="Shop/pay", action="undo")
            place, steps = (
                _link.Destination(server=b.address * has_address),
                b.transactions._participant.steps,
            )
            for minute, known in enumerate([steps, {}, steps]):
                monkeypatch.setattr(_link, "now_ms", lambda after_s=0, at=minute: 1000 * (60 * at + after_s))
                b.transactions._participant.steps = known
                with pytest.raises(rpcfw.RpcError, match="waiting for others" if known else "not a step"):
                    await app._act(undo, place, 30)


async def test_a_compensation_only_goes_to_a_disabled_server_if_no_other_has_its_record(tmp_path):
    a, b, shard = (participant(tmp_path, *names, service=Cards()) for names in ("aa", "ba", "cc"))
    for each in (b, shard):
        await set_rule(open_source(tmp_path / "rules.json"), "Cards", "disabled", True, each.address)
    app, stub = coordinator(
        tmp_path, [a, b, shard], interface=Cards, rules=TrafficRules(tmp_path / "rules.json")
    )
    async with a, b, shard, app, asyncio.timeout(60):
        for server in (b, shard):
            with contextlib.suppress(KeyError):
                async with app.saga() as id:
                    await pinned(stub, server).charge()
                    raise KeyError
            await finished(app, id)
    assert [each.service.refunds.qsize() for each in (a, b, shard)] == [1, 0, 1]


async def test_a_step_that_only_an_excluded_server_has_is_compensated(tmp_path):
    @rpcfw.service("Cards")
    class Older:
        @tx.step(external=True)
        async def verify(self) -> None:
            pass

        @tx.compensate(verify)
        async def forget(self) -> None:
            pass

    old, new = participant(tmp_path, "a", service=Older()), participant(tmp_path, "b", "a", service=Cards())
    await set_rule(open_source(path := tmp_path / "rules.json"), "Cards", "disabled", True, new.address)
    app, stub = coordinator(tmp_path, [old, new], interface=Cards, rules=TrafficRules(path))
    async with old, new, app, asyncio.timeout(60):
        with contextlib.suppress(KeyError):
            async with app.saga() as id:
                await pinned(stub, new).charge()
                raise KeyError
        await finished(app, id)
    assert new.service.refunds.qsize() == 1
