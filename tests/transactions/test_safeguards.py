"""Forgotten awaits, renamed parameters, busy pools and read-only databases."""

import asyncio
import contextlib

import pytest
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession

import rpcfw
from rpcfw import transactions as tx
from tests.transactions.shop import SESSION, App, Order, add

pytestmark = pytest.mark.scenarios

ORDER = Order(cents=1)
SOLD = tx.Topic("sold", int)


async def test_a_step_that_is_never_awaited_aborts_the_saga(file, tmp_path, caplog):
    async with App(file, tmp_path) as app:
        with pytest.raises(tx.Aborted, match="Shop/pay was never awaited"):
            async with app.saga() as id:
                rpcfw.with_options(app.stub, timeout_s=60).pay(ORDER)
                await app.stub.mail("ada")
        assert (await app.wait(id)).outcome == "aborted"
        assert app.service.events == []
        assert "Shop/pay was never awaited" in caplog.text


async def test_a_step_can_be_awaited_later_or_in_a_task(file, tmp_path):
    async with App(file, tmp_path) as app:
        async with app.saga():
            later = app.stub.pay(ORDER)
            await asyncio.gather(app.stub.pay(ORDER), later)
            task = asyncio.create_task(app.stub.pay(ORDER))
        await task
        assert await app.value() == 97


async def test_a_send_that_is_never_awaited_prevents_the_commit(file, tmp_path, caplog):
    async def forget(db):
        app.transactions.send(db, SOLD, 1)

    problem = "to 'sold' was never awaited"
    async with App(file, tmp_path) as app:
        with pytest.raises(RuntimeError, match=problem):
            async with app.transactions.begin() as db:
                await add(db, 1)
                await forget(db)
        with pytest.raises(tx.Aborted, match=problem):
            async with AsyncSession(app.store.engine) as db, app.saga():
                await forget(db)
        app.service.hooks["pay"] = forget
        with pytest.raises(tx.Aborted, match="INTERNAL") as caught:
            async with app.saga():
                await app.stub.pay(ORDER)
        assert problem in str(caught.value.__cause__)
        await app.transactions.wait_idle(60)
        assert await app.value() == 100
        assert "refund" not in app.service.events


async def test_a_forgotten_await_fails_every_commit_until_the_rollback(file, tmp_path, caplog):
    async with App(file, tmp_path) as app, AsyncSession(app.store.engine) as db:
        with pytest.raises(tx.Aborted):
            async with app.saga():
                app.transactions.send(db, SOLD, 1)
        assert app.transactions.is_new(db, "message")
        for _ in range(2):
            with pytest.raises(RuntimeError, match=r"is_new\(\) was never awaited, send\(\) to 'sold'"):
                await db.commit()
        await db.rollback()
        await db.commit()


async def test_a_rollback_discards_the_sends_that_have_not_started(file, tmp_path):
    async with App(file, tmp_path) as app, AsyncSession(app.store.engine) as db:
        invalid, skipped = (app.transactions.send(db, SOLD, message) for message in ("one", 2))
        with pytest.raises((TypeError, ValueError)):
            await invalid
        await db.rollback()
        await db.commit()
        skipped.close()


@rpcfw.service("Shop")
class Renamed:
    @tx.step()
    async def hold(self, amount: int = 1, db: AsyncSession = SESSION) -> None: ...

    @tx.compensate(hold)
    async def release(self, amount: int, db: AsyncSession = SESSION) -> None:
        await add(db, amount)


@rpcfw.service("Shop")
class Original:
    @tx.step()
    async def hold(self, cents: int = 1, db: AsyncSession = SESSION) -> None: ...

    @tx.compensate(hold)
    async def release(self) -> None:
        raise OSError


@rpcfw.service("Shop")
class BothNames:
    @tx.step()
    async def hold(self, cents: int = 1, amount: int | None = None, db: AsyncSession = SESSION) -> None: ...

    @tx.compensate(hold)
    async def release(self, cents: int, amount: int | None, db: AsyncSession = SESSION) -> None:
        await add(db, cents if amount is None else amount)


async def test_a_compensation_with_both_names_gets_the_stored_value(file, tmp_path):
    async with App(file, tmp_path, Original()) as app, app.aborted(id="order"):
        await app.stub.hold(40)
    async with App(file, tmp_path, BothNames()) as app:
        await app.wait("order")
        assert await app.value() == 140


async def test_a_compensation_gets_no_default_for_a_renamed_parameter(file, tmp_path):
    async with App(file, tmp_path, Original()) as app, app.aborted(id="order"):
        await app.stub.hold(40)
    async with App(file, tmp_path, Renamed(), retry_s=0.01) as app:
        error = (await app.wait("order")).error
        assert "needs ['amount'], but the step was stored with ['cents']" in error
        assert "release must take both names" in error
        assert await app.value() == 100


class Closed(rpcfw.ServiceError, code=rpcfw.Code.UNAVAILABLE):
    pass


@pytest.mark.parametrize(
    ("error", "is_outage"),
    [(Closed(), True), (rpcfw.RpcError(rpcfw.Code.NOT_FOUND, "no product named tea (outage)"), False)],
)
async def test_the_code_of_an_error_decides_whether_it_is_an_outage(file, tmp_path, error, is_outage):
    async with App(file, tmp_path) as app:
        with pytest.raises(tx.Aborted) as caught:
            async with app.saga():
                with contextlib.suppress(type(error)):
                    async with app.saga():
                        raise error
        assert caught.value.is_outage == is_outage


async def test_success_logs_nothing(url, tmp_path, caplog):
    async with App(url, tmp_path) as app:
        async with app.saga(id="order"):
            await app.stub.hold(1)
            await app.stub.mail("ada")
        await app.wait("order")
        for expected in True, False:
            async with app.transactions.begin() as db:
                assert await app.transactions.is_new(db, "message") == expected
    assert [record.getMessage() for record in caplog.records if "did not reply" not in record.msg] == []


@pytest.mark.integration
@pytest.mark.parametrize("url", ["postgresql", "mariadb"], indirect=True)
async def test_sagas_inside_local_transactions_do_not_exhaust_the_pool(url, tmp_path):
    async def place():
        async with app.transactions.begin(), app.saga():
            await app.stub.pay(ORDER)

    async with App(url, tmp_path, client={"timeout_s": 60}) as app:
        await asyncio.gather(*(place() for _ in range(20)))
        assert await app.value() == 80


@pytest.mark.integration
async def test_all_read_only_connections_are_replaced_at_once(postgresql, tmp_path):
    connections = asyncio.Barrier(15)  # more than the attempts of one step

    async def demote(db):
        await db.execute(text("SET default_transaction_read_only = on"))
        await connections.wait()

    @rpcfw.service("Shop")
    class Demoting(Renamed):
        @tx.step()
        async def hold(self, amount: int = 1, db: AsyncSession = SESSION) -> None:
            await (add(db, -amount) if amount else demote(db))

    async with App(postgresql.new_url(), tmp_path, Demoting(), client={"timeout_s": 60}) as app:
        async with app.saga():
            await asyncio.gather(*(app.stub.hold(0) for _ in range(connections.parties)))
            await app.stub.hold(5)
        assert await app.value() == 95


@pytest.mark.integration
async def test_steps_share_the_pool_until_it_is_busy(postgresql, tmp_path):
    async def count(_):
        in_use.append(app.store.engine.pool.checkedout())

    in_use = []
    async with App(postgresql.new_url(), tmp_path, client={"timeout_s": 60}) as app, app.saga():
        app.service.hooks["pay"] = count
        await app.stub.pay(ORDER)
        async with contextlib.AsyncExitStack() as connections:
            for _ in range(15):  # in other tasks, as under `gather`
                await asyncio.create_task(connections.enter_async_context(app.store.engine.connect()))
            await app.stub.pay(ORDER)
        await app.stub.pay(ORDER)
    assert in_use == [1, 15, 0]  # the step, the caller, and neither


@pytest.mark.integration
async def test_the_applications_read_only_error_keeps_its_connection(postgresql, tmp_path):
    async with App(postgresql.new_url(), tmp_path) as app, AsyncSession(app.store.engine) as db:
        await db.execute(text("SET TRANSACTION READ ONLY"))
        with pytest.raises(DBAPIError, match="read-only"):
            async with db.begin_nested():
                await add(db, 1)
        assert await db.scalar(text("SELECT 1")) == 1
