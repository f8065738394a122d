"""Saga and TCC steps written as ordinary user code either work or are rejected, and never commit a wrong result."""

import asyncio
import contextlib
import dataclasses
import datetime
import decimal
import random
import uuid

import pydantic
import pytest

import rpcfw
from examples.transactions import fence, guard, log
from examples.transactions.context import Transactions, new_gid
from examples.transactions.contract import Aborted, Branches, Refused, TooLate
from examples.transactions.coordinator import Coordinator
from examples.transactions.database import SqliteDatabase
from examples.transactions.participant import BranchDatabase, Participant
from examples.transactions.pruning import Pruning
from examples.transactions.scheme import BRANCH, GID, Action
from examples.transactions.schemes.saga import Saga, saga
from examples.transactions.schemes.tcc import Tcc, tcc
from rpcfw.testing import simulate

pytestmark = pytest.mark.scenarios

URL = "tcp://127.0.0.1:7000"
TABLES = (
    guard.TABLE,
    fence.TABLE,
    "CREATE TABLE account (id INT PRIMARY KEY, cents INT)",
    "INSERT INTO account VALUES (1, 100)",
)


class TooPoor(rpcfw.ServiceError): ...


class Order(pydantic.BaseModel):
    sku: str = pydantic.Field(alias="SKU")
    key: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)
    secret: pydantic.SecretStr | None = None


@dataclasses.dataclass
class Receipt:
    price: decimal.Decimal
    key: uuid.UUID
    at: datetime.datetime
    data: bytes


RECEIPT = Receipt(
    decimal.Decimal("1.50"), uuid.UUID(int=1), datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC), b"x"
)


@rpcfw.service("Shop")
class Shop:
    is_down = False

    def __init__(self, database):
        self.database, self.effects = database, []

    async def _add(self, cents):
        await self.database.transact(lambda tables: tables.run("UPDATE account SET cents = cents + ?", cents))

    async def _cents(self):
        return await self.database.transact(lambda tables: tables.rows("SELECT cents FROM account")[0][0])

    @saga(compensate="_refund")
    @rpcfw.method(raises=[TooPoor])
    async def pay(self, cents: int, *, how: str = "") -> None:
        match how:
            case "read" | "read and return":
                if await self._cents() < cents:
                    if how == "read":
                        raise TooPoor
                    return
            case "gather":
                await asyncio.gather(*map(self._add, [-cents // 2] * 2), return_exceptions=True)
                return
            case "late" | "late failure":
                await asyncio.sleep(1)
                if how == "late failure":
                    raise TooPoor
        await self._add(-cents)
        if how == "write and raise":
            raise TooPoor

    async def _refund(self, cents, *, how):
        if how == "slow refund":
            await asyncio.sleep(20)
        await self._add(cents)

    @saga(compensate="_void")
    async def charge(self, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        self.effects.append("charged")

    @tcc(confirm="_capture", cancel="_void")
    async def authorize(self, delay_s: float) -> None:
        self.effects.append("charged")

    async def _void(self, *_):
        self.effects.append("voided")

    async def _capture(self, *_):
        self.effects.append("captured")

    @saga(retriable=True)
    async def mail(self, *, text: str) -> None:
        if self.is_down:
            raise ConnectionError("the mail server is down")
        self.effects.append(text)
        await self._add(1)

    @saga(compensate="_take_back")
    async def order(self, order: Order) -> Receipt:
        return await self.database.transact(lambda _: RECEIPT)

    async def _take_back(self, order):
        self.effects.append(order)

    async def nest(self) -> None:
        async with self.transaction("saga"):
            await self.stub.pay(30)

    async def relay(self) -> None:
        await self.stub.pay(30, how="late failure")


def in_shop(test):
    """Run a test in a simulation, with a served `Shop` as its first argument."""

    async def run(_):
        async with contextlib.AsyncExitStack() as stack:
            enter = stack.enter_async_context
            logs, database = SqliteDatabase(":memory:", log.TABLES), SqliteDatabase(":memory:", TABLES)
            stack.push_async_callback(logs.close)
            stack.push_async_callback(database.close)
            shop = Shop(BranchDatabase(database))
            await enter(rpcfw.serve(shop, Participant(shop.database, shop), listen=URL))
            branches = {"Shop": (await enter(rpcfw.connect(URL))).stub(Branches)}
            shop.coordinator = await enter(Coordinator(log.DatabaseLog(logs), branches, [Saga, Tcc]))
            shop.transaction = Transactions(shop.coordinator)
            shop.stub = (await enter(rpcfw.connect(URL, middleware=[shop.transaction.enlist]))).stub(Shop)
            await test(shop)

    simulate(run)


async def play(shop, block, *, aborts=False, scheme="saga"):
    """Run a transaction, and return its outcome, the errors of stuck branches and the balance."""
    with contextlib.suppress(KeyError, Aborted, TooPoor):
        async with shop.transaction(scheme) as gid:
            await block()
            if aborts:
                raise KeyError
    await asyncio.sleep(60)
    status = await shop.coordinator.status(gid)
    assert status.is_over != bool(status.troubles)
    return status.outcome, "".join(status.troubles.values()), await shop._cents()


@pytest.mark.parametrize(
    ("scheme", "aborts", "effects"),
    [
        ("saga", True, ["voided"]),
        ("saga", False, []),
        ("tcc", True, ["voided"]),
        ("tcc", False, ["captured"]),
    ],
)
def test_a_step_without_transact_is_followed_up(scheme, aborts, effects):
    @in_shop
    async def _(shop):
        step = shop.stub.charge if scheme == "saga" else shop.stub.authorize
        await play(shop, lambda: step(0), aborts=aborts, scheme=scheme)
        assert shop.effects == ["charged", *effects]


def test_a_step_without_transact_is_compensated_if_it_outlasts_the_transaction():
    @in_shop
    async def _(shop):
        assert await play(shop, lambda: shop.stub.charge(7)) == ("aborted", "", 100)
        assert shop.effects == ["charged", "voided"]


@pytest.mark.parametrize(
    "marker",
    [saga(compensate="typo"), tcc("typo", "fine"), tcc("fine", "typo"), saga("short"), saga("blocking")],
    ids=repr,
)
def test_a_marker_must_name_an_async_method_that_accepts_the_arguments(marker):
    @rpcfw.service("Shop")
    class Mistaken:
        @marker
        async def pay(self, cents: int) -> None: ...
        async def fine(self, cents: int) -> None: ...
        async def short(self) -> None: ...
        def blocking(self, cents: int) -> None: ...

    with pytest.raises(rpcfw.InterfaceError, match=r"requires an async method '(typo|short|blocking)'"):
        Participant(BranchDatabase(None), Mistaken())


@pytest.mark.parametrize(
    ("cents", "how", "trouble", "balance"),
    [
        (30, "", "", 100),
        (30, "write and raise", "", 100),
        (30, "read", "", 100),
        (5000, "read", "", 100),
        (5000, "read and return", "changed no rows", 100),
        (30, "gather", "second local transaction", 85),
    ],
)
def test_a_compensation_never_refunds_more_than_was_paid(cents, how, trouble, balance):
    @in_shop
    async def _(shop):
        _, error, left = await play(shop, lambda: shop.stub.pay(cents, how=how), aborts=True)
        assert (left, bool(error)) == (balance, bool(trouble))
        assert trouble in error


def test_gathered_local_transactions_abort_even_if_the_step_ignores_the_error():
    @in_shop
    async def _(shop):
        assert (await play(shop, lambda: shop.stub.pay(30, how="gather")))[0] == "aborted"


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        (lambda stub: stub.pay(30, how="late"), ("committed", "", 70)),
        (lambda stub: stub.pay(30, how="late failure"), ("aborted", "", 100)),
        (lambda stub: stub.relay(), ("aborted", "", 100)),
        (lambda stub: asyncio.wait_for(stub.relay(), 0.5), ("aborted", "", 100)),
    ],
    ids=["success", "failure", "indirect", "cancelled"],
)
def test_a_commit_waits_for_running_calls(call, expected):
    @in_shop
    async def _(shop):
        tasks = []

        async def start():
            tasks.append(asyncio.create_task(call(shop.stub)))

        assert await play(shop, start) == expected
        await asyncio.gather(*tasks, return_exceptions=True)


def test_a_step_that_starts_after_the_block_is_rejected():
    @in_shop
    async def _(shop):
        async def pay_later():
            await asyncio.sleep(1)
            await shop.stub.pay(30)

        async def slow_commit(*arguments):
            await asyncio.sleep(2)
            return await decide(*arguments)

        decide, shop.coordinator.decide = shop.coordinator.decide, slow_commit
        async with shop.transaction("saga"):
            task = asyncio.create_task(pay_later())
        with pytest.raises(TooLate):
            await task


@pytest.mark.parametrize("is_remote", [False, True])
def test_a_nested_block_is_rejected(is_remote):
    @in_shop
    async def _(shop):
        with pytest.raises(Aborted, match="cannot be nested"):
            async with shop.transaction("saga"):
                await (shop.stub if is_remote else shop).nest()
        assert await shop._cents() == 100


def test_the_body_of_a_retriable_step_only_runs_after_the_commit():
    @in_shop
    async def _(shop):
        await play(shop, lambda: shop.stub.mail(text="aborted"), aborts=True)
        assert await play(shop, lambda: shop.stub.mail(text="committed")) == ("committed", "", 101)
        assert shop.effects == ["committed"]


def test_ids_ignore_random_seed_but_repeat_in_a_simulation():
    def seeded():
        state = random.getstate()
        random.seed(1)
        gid = new_gid("saga")
        random.setstate(state)
        return gid

    async def two(_):
        return seeded(), seeded()

    assert seeded() != seeded()
    first, second = simulate(two, seed=1)
    assert first != second
    assert simulate(two, seed=1) == (first, second)


def test_steps_take_models_and_return_any_type():
    @in_shop
    async def _(shop):
        order = Order(SKU="tea", key=uuid.UUID(int=2))

        async def block():
            assert await shop.stub.order(order) == RECEIPT

        assert await play(shop, block, aborts=True) == ("aborted", "", 100)
        assert shop.effects == [order]


def test_a_model_with_default_values_is_stored():
    @in_shop
    async def _(shop):
        assert (await play(shop, lambda: shop.stub.order(Order(SKU="tea"))))[0] == "committed"


def test_arguments_that_storage_would_change_are_rejected():
    @in_shop
    async def _(shop):
        with pytest.raises(Aborted, match="cannot store the arguments"):
            async with shop.transaction("saga"):
                await shop.stub.order(Order(SKU="tea", secret="1234"))


def test_a_retry_never_returns_a_result_of_another_type():
    @in_shop
    async def _(shop):
        async with rpcfw.connect(URL) as client:
            stub = rpcfw.with_options(client.stub(Shop), metadata={GID: "saga-1", BRANCH: "1"})
            assert await stub.order(Order(SKU="tea")) == RECEIPT
            with pytest.raises(rpcfw.RpcError, match="cannot retry"):
                await stub.order(Order(SKU="tea"))


def test_stored_arguments_survive_a_deploy_that_adds_a_parameter():
    @rpcfw.service("Shop")
    class Deployed:
        async def pay(self, cents: int, note: str = "none", *, how: str = "") -> None: ...

    old, new = (Action("saga-1", "1", rpcfw.spec_of(kind).methods["pay"]) for kind in (Shop, Deployed))
    assert new.unpacked(dataclasses.replace(old, arguments=(30, "card")).packed) == (30, "none", "card")
    assert new.unpacked("[30]") == (30, "none", "")
    with pytest.raises(Refused, match="without 'cents'"):
        new.unpacked("{}")


def test_guard_rows_are_pruned_soon_after_a_start(monkeypatch):
    @in_shop
    async def _(shop):
        async def starting():
            shop.coordinator.unfinished = unfinished
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "starting")

        await play(shop, lambda: shop.stub.pay(30))
        monkeypatch.setattr(guard, "now", lambda: 1e12)
        unfinished, shop.coordinator.unfinished = shop.coordinator.unfinished, starting
        async with Pruning(shop.database, shop.coordinator):
            await asyncio.sleep(1)
        assert await shop.database.transact(lambda tables: tables.rows("SELECT * FROM branch_actions")) == []


def test_a_retriable_step_outlasts_an_outage_of_minutes():
    @in_shop
    async def _(shop):
        shop.is_down = True
        async with shop.transaction("saga") as gid:
            await shop.stub.mail(text="hello")
        await asyncio.sleep(300)
        shop.is_down = False
        await asyncio.sleep(60)
        assert (await shop.coordinator.status(gid)).is_over
        assert (shop.effects, await shop._cents()) == (["hello"], 101)


def test_a_compensation_of_twenty_seconds_finishes():
    @in_shop
    async def _(shop):
        with contextlib.suppress(KeyError):
            async with shop.transaction("saga") as gid:
                await shop.stub.pay(30, how="slow refund")
                raise KeyError
        await asyncio.sleep(120)
        assert (await shop.coordinator.status(gid)).is_over
        assert await shop._cents() == 100


async def test_the_id_of_a_log_ignores_the_global_seed():
    epochs, state = [], random.getstate()
    for _ in range(2):
        database = SqliteDatabase(":memory:", log.TABLES)
        random.seed(1)
        epochs.append((await log.DatabaseLog(database).start())[0])
        await database.close()
    random.setstate(state)
    assert epochs[0] != epochs[1]
