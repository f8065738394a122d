"""Starting a saga's ID again after an abort."""

import asyncio

import pytest

import rpcfw
from rpcfw import transactions as tx
from rpcfw.transactions._context import current_block
from rpcfw.transactions.coordinator.machine import Decide, Enlist
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.support.one_tenant import one_tenant_cache
from tests.transactions.shop import App, Order, raising

ORDER = Order(cents=30)


async def decline(app):
    async with app.aborted(id="order", retry_aborted=True):
        await app.stub.pay(ORDER)


async def place(app, **options):
    async with app.saga(**{"id": "order", "retry_aborted": True, **options}):
        await app.stub.pay(ORDER)


async def test_one_of_several_retries_runs_after_the_undo(url, tmp_path):
    async with App(url, tmp_path) as app:
        await decline(app)
        await decline(app)
        with pytest.raises(tx.AlreadyStarted):
            await place(app, retry_aborted=False)
        results = await asyncio.gather(*(place(app) for _ in range(4)), return_exceptions=True)
        assert [type(each) for each in results if each] == [tx.AlreadyStarted] * 3
        with pytest.raises(tx.AlreadyStarted, match="committed"):
            await place(app)
        assert (await app.wait("order")).attempt == 3
        assert app.service.events == ["pay", "refund", "pay", "refund", "pay"]
        assert await app.value() == 70


async def test_a_slow_undo_is_an_outage_and_a_stuck_one_keeps_the_id(file, tmp_path):
    async with App(file, tmp_path, retry_s=1e-9) as app:
        undo = asyncio.Future()
        app.service.hooks["void"] = lambda _: undo
        async with app.aborted(id="order"):
            await app.stub.charge(card="4")
        with pytest.raises(tx.Aborted, match="still being undone") as caught:
            await place(app, timeout_s=0.01)
        assert caught.value.is_outage
        undo.set_exception(OSError())
        with pytest.raises(tx.AlreadyStarted, match="aborted"):
            await place(app)


@pytest.mark.parametrize("instance", ["same", "other"])
async def test_late_events_of_an_attempt_do_not_reach_the_next_one(url, tmp_path, instance):
    async with (
        App(url, tmp_path) as app,
        tx.Transactions("shop", SqlAlchemyStore(url), lease_s=1000) as other,
    ):
        async with app.aborted(id="order"):
            first = current_block.get()
        await app.wait("order")
        log = app.transactions._instance.log
        last_write = await log.read("order")
        async with (other if instance == "other" else app).saga(id="order", retry_aborted=True):
            for event in Enlist("late", "Shop/pay"), Decide(True), Decide(False):
                assert (await first.post(event)).outcome == "aborted"
            if instance == "other":
                await log.write([(last_write, None)])
            status = await other.status("order")
            assert (status.outcome, status.steps) == ("open", ())


@pytest.mark.slow
async def test_an_abort_during_an_outage_does_not_wait_for_the_timeout(file, tmp_path, monkeypatch, caplog):
    async with App(file, tmp_path) as app:
        async with app.aborted(id="order", timeout_s=3600):
            await app.stub.pay(ORDER)
            monkeypatch.setattr(app.transactions._instance.log, "write", raising(OSError()))
        monkeypatch.undo()
        await app.transactions.wait_idle(60)
        assert await app.value() == 100


@pytest.mark.parametrize("id", ["order", "another"])
async def test_a_step_of_an_earlier_attempt_is_not_replayed(file, tmp_path, id):
    async with App(file, tmp_path, server={"middleware": [one_tenant_cache()]}) as app:
        stub = rpcfw.with_options(app.stub, metadata={"idempotency-key": "key"})
        async with app.aborted(id="order"):
            await stub.hold(5)
        await decline(app)
        async with app.saga(id=id, retry_aborted=True):
            await stub.hold(5)
        await app.transactions.wait_idle(60)
        assert await app.value() == 95
