"""Sagas and TCC on SQLite, PostgreSQL and MariaDB."""

import asyncio
import contextlib
import json
import random
from typing import Protocol

import pytest
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from prometheus_client import CollectorRegistry
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import rpcfw
from rpcfw import transactions as tx
from rpcfw.auth import BearerToken, Login, StaticTokens, refused
from rpcfw.telemetry import PrometheusMetrics
from rpcfw.transactions._store import execute
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore, metadata
from tests.transactions.shop import SESSION, App, Declined, Order, Shop, add, eventually, raising

pytestmark = pytest.mark.scenarios

ORDER = Order(cents=30)


@pytest.fixture
async def app(url, tmp_path):
    async with App(url, tmp_path, keep_metadata=["Tenant"]) as app:
        yield app


async def test_commit_confirms_reservations_and_runs_deferred_steps(app):
    async with app.saga() as id:
        assert (await app.stub.pay(ORDER)).total == 30
        await app.stub.hold(5)
        await app.stub.mail("ada")
        assert app.service.events == ["pay"]
    assert (await app.wait(id)).outcome == "committed"
    assert (await app.value(), app.service.events) == (65, ["pay", "keep", "mail"])


async def test_abort_undoes_the_steps_in_reverse_order(app):
    async with app.aborted() as id:
        await app.stub.pay(ORDER)
        await app.stub.hold(5)
        await app.stub.mail("ada")
        await app.stub.charge(card="4")
    assert (await app.wait(id)).outcome == "aborted"
    assert (await app.value(), app.service.events) == (100, ["pay", "charge", "void", "refund"])


@pytest.mark.parametrize("habit", ["nothing", "commit", "rollback"])
async def test_failed_step_is_not_compensated_even_if_it_ended_the_session(app, habit):
    async def hook(db):
        if habit != "nothing":
            await getattr(db, habit)()
        if habit != "rollback":
            raise Declined

    app.service.hooks["pay"] = hook
    with pytest.raises(tx.Aborted if habit == "rollback" else Declined):
        async with app.saga() as id:
            await app.stub.pay(ORDER)
    await app.wait(id)
    assert await app.value() == 100
    assert "refund" not in app.service.events


async def test_failed_external_step_is_compensated_with_its_key_and_metadata(app):
    seen = []

    async def charge(context):
        seen.append(context)
        raise Declined

    app.service.hooks = {"charge": charge, "void": lambda value: asyncio.sleep(0, seen.append(value))}
    with pytest.raises(Declined):
        async with app.saga() as id:
            await rpcfw.with_options(app.stub, metadata={"tenant": "acme", "other": "x"}).charge(card="4")
    await app.wait(id)
    step, (undo, card, result) = seen
    assert (undo.step_key, undo.metadata, card, result) == (step.key, {"tenant": "acme"}, "4", None)
    assert undo.key != step.key


async def test_duplicate_calls_apply_once_and_return_the_same_result(url, tmp_path):
    def thrice(handler):
        async def call(call):
            first, *others = await asyncio.gather(*(handler(call) for _ in range(3)))
            assert others == [first, first]
            return first

        return call

    async with App(url, tmp_path, client={"middleware": [thrice]}) as app:
        async with app.aborted() as id:
            await app.stub.pay(ORDER)
            assert await app.value() == 70
        await app.wait(id)
        assert await app.value() == 100


@pytest.mark.parametrize("side", ["client", "server"])
async def test_step_that_arrives_after_its_undo_is_rejected(url, tmp_path, side):
    held = []

    def delay(handler):
        async def call(call):
            if call.method.name != "pay":
                return await handler(call)
            held.append(lambda: handler(call))
            raise rpcfw.RpcError(rpcfw.Code.DEADLINE_EXCEEDED, "lost")

        return call

    async with App(url, tmp_path, **{side: {"middleware": [delay]}}) as app:
        with pytest.raises(tx.Aborted, match="lost"):
            async with app.saga() as id:
                await app.stub.pay(ORDER)
        await app.wait(id)
        with pytest.raises(rpcfw.RpcError, match="has been aborted"):
            await held[0]()
        assert (await app.value(), app.service.events) == (100, [])


async def test_id_prevents_a_second_run_and_is_case_sensitive(app):
    for id in ("order", "ORDER"):
        async with app.saga(id=id):
            await app.stub.pay(ORDER)
    with pytest.raises(tx.AlreadyStarted, match="committed"):
        async with app.saga(id="order"):
            pytest.fail("the block ran")
    assert await app.transactions.status("other") is None


async def test_concurrent_sagas_balance(app):
    async def order(number):
        random.seed(1)
        async with app.aborted() if number % 2 else app.saga() as id:
            await app.stub.pay(Order(cents=1))
        await app.wait(id)

    state = random.getstate()
    await asyncio.gather(*map(order, range(30)))
    random.setstate(state)
    assert await app.value() == 85


async def test_tables_match_the_metadata_for_alembic(app):
    async with app.store.engine.connect() as connection:
        changes = await connection.run_sync(
            lambda sync: compare_metadata(MigrationContext.configure(sync), metadata)
        )
    assert [(change[0], change[1].name) for change in changes] == [("remove_table", "account")]


async def test_another_instance_takes_over_after_a_lease_expires(url, tmp_path):
    store = SqlAlchemyStore(url)
    async with App(url, tmp_path) as app, tx.Transactions("shop", store, lease_s=1) as other:
        other.stub(Shop, app.address)
        with pytest.raises(tx.Aborted):
            async with app.saga(timeout_s=120) as id:
                await app.stub.pay(ORDER)

                async def is_undone():  # the first instance appears frozen
                    # The update can deadlock with the takeover, and `execute` then repeats it.
                    await execute(store, "UPDATE rpcfw_instances SET expires_at = 0")
                    return (await other.status(id)).is_finished

                await eventually(is_undone)
        assert await app.value() == 100

        async def works_again():
            with contextlib.suppress(tx.Aborted):
                async with app.saga():
                    return await app.stub.pay(ORDER)

        await eventually(works_again)


async def test_block_waits_for_a_running_step_and_aborts_if_it_fails(file, tmp_path):
    async with App(file, tmp_path) as app:
        app.service.hooks["charge"] = raising(Declined())
        with pytest.raises(tx.Aborted, match="Declined"):
            async with app.saga() as id:
                await app.stub.pay(ORDER)
                task = asyncio.create_task(app.stub.charge(card="4"))
        await asyncio.gather(task, app.wait(id), return_exceptions=True)
        assert await app.value() == 100


async def test_inner_block_joins_and_a_remote_one_is_rejected(file, tmp_path, caplog):
    async with App(file, tmp_path) as app:
        async with app.aborted() as id, app.saga() as inner:
            await app.stub.pay(ORDER)
        await app.wait(id)
        assert (inner, await app.value()) == (id, 100)
        app.service.hooks["nested"] = lambda _: app.saga().__aenter__()
        with pytest.raises(tx.Aborted):
            async with app.saga():
                await app.stub.nested()
        assert "cannot start another one" in caplog.text


async def test_step_cannot_bypass_the_transaction(file, tmp_path):
    async with App(file, tmp_path) as app, rpcfw.connect(app.address) as client:
        for stub in (app.stub, client.stub(Shop)):
            with pytest.raises(rpcfw.RpcError, match=r"async with transactions\.saga"):
                await stub.charge(card="4")
        with pytest.raises(RuntimeError, match="was called directly"):
            async with app.saga():
                await app.service.charge(card="4")
        assert app.service.events == []


@pytest.mark.both_loops(uvloop="scenarios")
async def test_block_times_out(file, tmp_path):
    async with App(file, tmp_path) as app:
        with pytest.raises(tx.Aborted, match=r"longer than 0\.01 s"):
            async with app.saga(timeout_s=0.01):
                await asyncio.Event().wait()


@rpcfw.service("Shop")
class NewShop:
    @tx.step(formerly=["hold_on", "pay"])
    async def debit(self, order: Order, fee: int = 0, db: AsyncSession = SESSION) -> None: ...

    @tx.compensate(debit)
    async def credit(self, order: Order, fee: int, db: AsyncSession = SESSION) -> None:
        await add(db, order.cents + fee)


async def test_failure_is_visible_and_a_deploy_finishes_the_saga(file, tmp_path, caplog):
    registry = CollectorRegistry()
    async with App(file, tmp_path, server={"observers": [PrometheusMetrics(registry)]}) as app:
        app.service.hooks["refund"] = raising(OSError("the ledger is closed"))
        async with app.aborted() as id:
            await app.stub.pay(ORDER)

        async def is_visible():
            await app.transactions._instance._measure()
            return registry.get_sample_value("rpcfw_transactions_failing", {"application": "shop"})

        await eventually(is_visible)
        assert (await app.transactions.status(id)).error == "Shop/pay: OSError: the ledger is closed"
        assert "the ledger is closed" in caplog.text
    async with App(file, tmp_path, NewShop()) as app:
        assert ((await app.wait(id)).error, await app.value()) == ("", 100)


@pytest.mark.parametrize("roles", [{"transactions"}, set()])
async def test_follow_ups_require_the_role(file, tmp_path, roles):
    login = Login(StaticTokens({"secret-token": rpcfw.Principal("orders", roles)}))
    options = {"server": {"middleware": [login]}, "client": {"middleware": [BearerToken("secret-token")]}}
    async with App(file, tmp_path, retry_s=0.01, **options) as app:
        async with app.aborted() as id:
            await app.stub.pay(ORDER)
        status = await app.wait(id)
        assert (status.is_stuck, await app.value()) == ((False, 100) if roles else (True, 70))
        assert ("requires the role" in status.error) == status.is_stuck


async def test_old_rows_are_pruned_at_startup_but_not_reservations(url, tmp_path):
    async with App(url, tmp_path) as app:
        app.service.hooks["keep"] = raising(OSError())
        async with app.saga():
            await app.stub.pay(ORDER)
        async with app.saga() as id:
            await app.stub.hold(1)
        async with app.transactions.begin() as db:
            for table in ("rpcfw_steps", "rpcfw_transactions"):
                await db.execute(text(f"UPDATE {table} SET delete_at = 0 WHERE delete_at IS NOT NULL"))
    async with App(url, tmp_path) as app:

        async def is_pruned():
            return [
                await app.value(f"SELECT COUNT(*) FROM rpcfw_{name}") for name in ("steps", "transactions")
            ] == [1, 1]

        await eventually(is_pruned)
        assert (await app.wait(id)).error == ""


def test_errors_are_reported_at_import_or_startup(file):
    serve = tx.Transactions("shop", SqlAlchemyStore(file)).serve
    with pytest.raises(rpcfw.InterfaceError, match=r"create the server with transactions\.serve"):
        rpcfw.serve(Shop())
    with pytest.raises(rpcfw.InterfaceError, match=r"expects a method with @reservation\(\)"):
        tx.cancel(Shop.pay)
    with pytest.raises(rpcfw.InterfaceError, match=r"'cent' has no value.*order, result"):

        @tx.compensate(Shop.pay)
        async def refund(self, cent: int) -> None: ...

    @rpcfw.service
    class Sessionless:
        @tx.step()
        async def pay(self) -> None: ...

    @rpcfw.service
    class Uncompensated:
        @tx.step(external=True)
        async def pay(self) -> None: ...

    with pytest.raises(rpcfw.InterfaceError, match="pass external=True"):
        serve(Sessionless())
    with pytest.raises(rpcfw.InterfaceError, match=r"needs a method with @compensate\(pay\)"):
        serve(Uncompensated())


async def test_engine_without_transactions_is_rejected(tmp_path):
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/test.db", isolation_level="AUTOCOMMIT")
    with pytest.raises(ValueError, match="AUTOCOMMIT"):
        await tx.Transactions("shop", SqlAlchemyStore(engine)).__aenter__()
    await engine.dispose()


def test_a_store_requires_an_async_engine():
    with pytest.raises(TypeError, match="must be a URL, an AsyncEngine"):
        SqlAlchemyStore(create_engine("sqlite://"))


async def test_an_application_cannot_be_started_twice(file):
    async with tx.Transactions("shop", SqlAlchemyStore(file)) as transactions:
        with pytest.raises(RuntimeError, match="already started"):
            await transactions.__aenter__()


async def test_a_follow_up_without_a_result_parameter_does_not_decode_the_result(file, tmp_path):
    async with App(file, tmp_path, retry_s=0.001) as app:
        async with app.aborted() as id:
            await app.stub.hold(5)
            async with app.transactions.begin() as db:  # as if an earlier version had returned a string
                await db.execute(text("UPDATE rpcfw_steps SET result = :result"), {"result": b"\xa2ok"})
        assert ((await app.wait(id)).error, await app.value()) == ("", 100)


async def test_an_unauthenticated_step_is_neither_sent_again_nor_undone(file, tmp_path):
    received = []

    def reject_payments(handler):
        async def call(call):
            received.append(call.method.name)
            if call.method.name == "pay":
                raise refused("the token has expired")
            return await handler(call)

        return call

    async with App(file, tmp_path, server={"middleware": [reject_payments]}) as app:
        with pytest.raises(tx.Aborted, match="UNAUTHENTICATED") as caught:
            async with app.saga() as id:
                await app.stub.pay(ORDER)
        assert "the token has expired" in str(caught.value.__cause__)
        assert (await app.wait(id)).is_finished
    assert (received.count("pay"), received.count("act")) == (1, 0)


async def test_aborted_does_not_quote_a_connection_error(file, tmp_path, caplog):
    error = rpcfw.RpcError(
        rpcfw.Code.UNAVAILABLE, "ledger-7 reset the connection", origin=rpcfw.Origin.CONNECTION
    )
    async with App(file, tmp_path, client={"middleware": [lambda handler: raising(error)]}) as app:
        with pytest.raises(tx.Aborted, match="a downstream call failed"):
            async with app.saga():
                await app.stub.pay(ORDER)
    assert "ledger-7" in caplog.text


async def test_a_step_can_inherit_its_session_from_the_interface(file, tmp_path):
    @rpcfw.service
    class Payments(Protocol):
        @tx.step()
        async def pay(self, db: AsyncSession = SESSION) -> None: ...

    class Bank(Payments):
        async def pay(self, db: AsyncSession) -> None:
            await add(db, -30)

        @tx.compensate(Payments.pay)
        async def refund(self, db: AsyncSession = SESSION) -> None:
            await add(db, 30)

    async with App(file, tmp_path, Bank()) as app:
        async with app.saga():
            await app.stub.pay()
        assert await app.value() == 70


async def test_a_lifespan_has_the_grace_period_to_exit(file, tmp_path):
    @contextlib.asynccontextmanager
    async def lifespan():
        yield
        await asyncio.Event().wait()

    with pytest.raises(TimeoutError, match=r"0\.05 s"):
        async with App(file, tmp_path, server={"lifespan": lifespan, "grace_s": 0.05}):
            pass


async def test_a_saga_has_30_seconds_by_default(file, tmp_path):
    async with App(file, tmp_path) as app:
        async with app.saga():
            await app.stub.pay(ORDER)
        assert json.loads(await app.value("SELECT state FROM rpcfw_transactions"))["timeout_s"] == 30
