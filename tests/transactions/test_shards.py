"""A follow-up reaches the database of its step, or the transaction says that it has not."""

import asyncio
import contextlib
import random
import shutil

import pytest
from sqlalchemy import text

import rpcfw
from rpcfw import transactions as tx
from rpcfw.balancer import RoundRobin
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.seed import SEED
from tests.transactions.shop import App, Order, Shop, eventually


def participant(folder, name, database=None):
    (folder / name).mkdir(exist_ok=True)
    return App(f"sqlite:///{folder}/{database or name}.db", folder / name)


def coordinator(folder, servers, retry_s=1000, **options):
    app = tx.Transactions("orders", SqlAlchemyStore(f"sqlite:///{folder}/orders.db"), retry_s=retry_s)
    return app, app.stub(Shop, *(each.address for each in servers), balancer=RoundRobin(), **options)


async def finished(app, id):
    async def check():
        return (await app.status(id)).is_finished

    await eventually(check)


@pytest.mark.parametrize("ending", ["commit", "abort", "crash", "crash of 0.3.0"])
@pytest.mark.parametrize("layout", ["shared", "sharded", "cloned"])
async def test_random_steps_balance_in_each_database(tmp_path, layout, ending):
    if layout == "cloned":
        async with participant(tmp_path, "a"):
            pass
        shutil.copy(tmp_path / "a.db", tmp_path / "b.db")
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
        if ending == "crash of 0.3.0":
            async with app.begin() as db:
                await db.execute(text("UPDATE rpcfw_transactions SET state = replace(state, 'rows', 'x')"))
        async with app:
            status = await app.wait("order")
        changes = [100 - await each.value() for each in ([a] if layout == "shared" else [a, b])]
    assert (status.is_finished, status.error) == (True, "")
    assert (min(changes) >= 0, sum(changes)) == (True, spent * (ending == "commit"))


@pytest.mark.parametrize("database", ["a", "b"])
async def test_only_a_server_with_the_same_database_replaces_one_that_is_gone(tmp_path, database):
    async with participant(tmp_path, "a") as a:
        app, stub = coordinator(tmp_path, [a])
        with contextlib.suppress(KeyError):
            async with app, app.saga(id="order"):
                await stub.pay(Order(cents=30))
                await app.__aexit__()
                raise KeyError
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
    async with App(f"sqlite:///{tmp_path}/a.db", tmp_path, retry_s=0.001) as app:
        async with app.aborted() as id:
            await app.stub.charge(card="4")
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
