"""Declarations around the steps of a transaction take effect."""

import asyncio
import contextlib
import hashlib
import itertools
import sqlite3
import time
import uuid

import httpx
import pydantic
import pytest
import sqlalchemy
from sqlalchemy import orm

import rpcfw
from rpcfw import transactions as tx
from rpcfw._core.call import serving
from rpcfw.auth import BearerToken, Login, Principal, StaticTokens, public
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.middleware import IdempotencyCache, MemoryIdempotencyStore, only_for
from rpcfw.transactions._branches import branches_of
from rpcfw.transactions._store import new_id, now_ms
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.support.one_tenant import one_tenant_cache

pytestmark = pytest.mark.scenarios


@rpcfw.service
class Stock:
    def __init__(self, failures=0):
        self.failures, self.done = {"take": failures, "give_back": failures}, asyncio.Queue()

    def _attempt(self, name):
        rpcfw.after_reply(self._report, name)
        self.failures[name] -= 1
        if self.failures[name] >= 0:
            busy = sqlite3.OperationalError("database is locked")
            busy.sqlite_errorcode, busy.sqlite_errorname = sqlite3.SQLITE_BUSY, "SQLITE_BUSY"
            raise sqlalchemy.exc.OperationalError("", (), busy)

    async def _report(self, name):
        self.done.put_nowait(name)

    @tx.step()
    async def take(self, db=rpcfw.Depends(tx.session)) -> None:
        self._attempt("take")

    @tx.compensate(take)
    async def give_back(self, db=rpcfw.Depends(tx.session)) -> None:
        self._attempt("give_back")


@rpcfw.service
class Admin:
    @tx.inbox()
    async def reset(self, db=rpcfw.Depends(tx.session)) -> None: ...


@pytest.fixture
def transactions(tmp_path):
    return tx.Transactions("test", SqlAlchemyStore(f"sqlite:///{tmp_path}/steps.db"))


async def take_and_abort(transactions, stub, stock, **options):
    async with transactions.serve(stock, Admin(), **options), asyncio.timeout(60):
        with pytest.raises(KeyError):
            async with transactions.saga():
                await stub.take()
                raise KeyError
        assert [await stock.done.get(), await stock.done.get()] == ["take", "give_back"]
    assert stock.done.empty()


async def test_the_background_work_of_a_rolled_back_attempt_does_not_run(transactions):
    await take_and_abort(transactions, transactions.stub(Stock), Stock(failures=2))


async def test_a_login_that_is_scoped_to_a_service_covers_its_compensations(transactions):
    login = Login(StaticTokens({"t": Principal("shop", {"transactions"})}))
    stub = transactions.stub(Stock, middleware=[BearerToken("t")])
    await take_and_abort(transactions, stub, Stock(), middleware=[only_for(Stock, login), IdempotencyCache()])


async def test_a_login_that_does_not_cover_the_steps_does_not_block_their_compensations(transactions):
    login = only_for(Admin, Login(StaticTokens({"t": Principal("admin")})))
    await take_and_abort(transactions, transactions.stub(Stock), Stock(), middleware=[login])


async def test_each_follow_up_has_the_login_of_its_step(transactions):
    @rpcfw.service
    class Open:
        @tx.step()
        async def hold(self, db=rpcfw.Depends(tx.session)) -> None: ...

        @tx.compensate(hold)
        async def release(self) -> None: ...

    first, second = (Login(StaticTokens({token: Principal("shop", {"transactions"})})) for token in "ab")
    middleware = [only_for(Admin, first), only_for(Stock, second)]
    async with transactions.serve(Stock(), Open(), middleware=middleware) as server:
        for token in ("a", "b"):
            async with rpcfw.connect(server.endpoint, middleware=[BearerToken(token)]) as client:
                for service, step in itertools.product(("Stock", "Open"), ("Stock/take", "Open/hold")):
                    is_denied = token == "a"
                    with (
                        pytest.raises(rpcfw.RpcError, match="UNAUTH")
                        if is_denied
                        else contextlib.nullcontext()
                    ):
                        await client.stub(branches_of(service)).act("1", "0" * 32, step, "undo")


def charging(kind, guards):
    """Return a service whose `effects` are the charges that have not been undone."""

    def decorate(function):
        function = {
            "step": tx.step(),
            "external": tx.step(external=True),
            "reservation": tx.reservation(),
        }[kind](function)
        return rpcfw.guard(*guards)(function) if guards else function

    async def no_session(): ...

    @rpcfw.service
    class Payments:
        def __init__(self):
            self.effects, self.confirmed, self.numbers = [], [], itertools.count(1)

        @decorate
        async def charge(self, db=rpcfw.Depends(no_session if kind == "external" else tx.session)) -> int:
            self.effects.append(number := next(self.numbers))
            return number

        @(tx.cancel if kind == "reservation" else tx.compensate)(charge)
        async def refund(self, result) -> None:
            self.effects.remove(result)

        if kind == "reservation":

            @tx.confirm(charge)
            async def settle(self, result) -> None:
                self.confirmed.append(result)

    return Payments


@pytest.mark.parametrize("commits", [False, True])
async def test_a_step_and_its_follow_up_can_pass_their_keys_to_a_cache_without_a_scope(transactions, commits):
    @rpcfw.service
    class Provider:
        runs = 0

        async def run(self) -> None:
            self.runs += 1

    async def run_twice():
        keyed = client.stub(Provider).with_options(metadata={":key": tx.current().key})
        await keyed.run()
        await keyed.run()

    @rpcfw.service
    class Seats:
        @tx.reservation()
        async def hold(self, db=rpcfw.Depends(tx.session)) -> None:
            await run_twice()

        @tx.confirm(hold)
        async def sell(self) -> None:
            await run_twice()

        @tx.cancel(hold)
        async def release(self) -> None:
            await run_twice()

    provider, seats = Provider(), transactions.stub(Seats)
    async with (
        rpcfw.serve(provider, middleware=[IdempotencyCache(store=MemoryIdempotencyStore())]) as server,
        rpcfw.connect(server.endpoint) as client,
        transactions.serve(Seats()),
    ):
        with contextlib.suppress(KeyError):
            async with transactions.saga():
                await seats.hold()
                if not commits:
                    raise KeyError
        await transactions.wait_idle(60)
    assert provider.runs == 2


async def pay(transactions, stub, commits):
    with contextlib.suppress(KeyError):
        async with transactions.saga():
            number = await stub.charge()
            assert await stub.charge() == number
            if not commits:
                raise KeyError
            return number


@pytest.mark.slow
@pytest.mark.parametrize("has_guard", [False, True])
@pytest.mark.parametrize("kind", ["step", "external", "reservation"])
async def test_a_step_with_a_chosen_key_takes_effect_once_in_a_saga_that_commits(
    transactions, kind, has_guard
):
    checks = []

    async def count() -> None:
        checks.append(tx.current().id)

    payments = charging(kind, [count] * has_guard)()
    stub = transactions.stub(type(payments))
    async with transactions.serve(payments, middleware=[one_tenant_cache()]), asyncio.timeout(60):
        for outcomes in itertools.product([False, True], repeat=3):
            keyed = stub.with_options(metadata={":key": str(outcomes)}, reply_metadata=(reply := {}))
            checks.clear()
            numbers = {await pay(transactions, keyed, commits) for commits in outcomes} - {None}
            await transactions.wait_idle(60)
            assert (payments.effects, len(numbers), reply) == ([*numbers], any(outcomes), {})
            assert len({*checks}) == 3 * has_guard
            payments.effects.clear()


@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
async def test_a_saga_waits_for_the_saga_whose_step_it_repeats(transactions, tmp_path, scheme, commits):
    payments, has_replayed = charging("step", [])(), asyncio.Event()
    has_charged = asyncio.Event()

    def notify(handler):
        async def handle(call):
            result = await handler(call)
            if call.method.name == "charge" and has_charged.is_set():
                has_replayed.set()
            return result

        return handle

    async def first():
        with contextlib.suppress(KeyError):
            async with transactions.saga(id="order 1/ü" if scheme == "tcp" else "order 1/%41"):
                await stub.charge()
                has_charged.set()
                await has_replayed.wait()
                if not commits:
                    raise KeyError

    async def second():
        await has_charged.wait()
        return await pay(transactions, stub, True)

    other = tx.Transactions("payments", SqlAlchemyStore(f"sqlite:///{tmp_path}/payments.db"))
    options = {
        "middleware": [IdempotencyCache(store=MemoryIdempotencyStore())],
        "protocols": [Grpc()],
        "listen": "tcp://127.0.0.1:0",
    }
    async with other.serve(payments, **options) as server, asyncio.timeout(60):
        stub = transactions.stub(
            type(payments), str(server.endpoint).replace("tcp", scheme), middleware=[notify]
        )
        stub = stub.with_options(metadata={":key": str(uuid.uuid4())})
        async with transactions:
            _, number = await asyncio.gather(first(), second())
            await transactions.wait_idle(60)
    assert payments.effects == [number] == [1 if commits else 2]


@rpcfw.service
class Bookings:
    """Its compensation finds a booking by the arguments, which a repeated step shares."""

    def __init__(self):
        self.seats, self.may_undo = set(), asyncio.Event()

    @tx.step(external=True)
    async def book(self, seat: str) -> None:
        self.seats.add(seat)

    @tx.compensate(book)
    async def unbook(self, seat: str) -> None:
        await self.may_undo.wait()
        self.seats.remove(seat)


def book(stub, seat):
    return stub.with_options(metadata={":key": seat}).book(seat)


async def test_a_keyed_step_only_runs_again_after_its_undo(transactions, monkeypatch):
    stub, bookings, status = transactions.stub(Bookings), Bookings(), transactions.status
    outcomes = []

    async def allow_undo(id):
        outcomes.append((found := await status(id)).outcome)
        if outcomes.count("aborted") > 1:
            bookings.may_undo.set()
        return found

    monkeypatch.setattr(transactions, "status", allow_undo)
    async with transactions.serve(bookings, middleware=[one_tenant_cache()]), asyncio.timeout(60):
        with contextlib.suppress(KeyError):
            async with transactions.saga():
                await book(stub, "1a")
                raise KeyError
        async with transactions.saga():
            await book(stub, "1a")
        bookings.may_undo.set()
        await transactions.wait_idle(60)
    assert bookings.seats == {"1a"}


async def test_sagas_that_hold_each_others_keys_do_not_deadlock(transactions):
    stub, bookings, barrier = transactions.stub(Bookings), Bookings(), asyncio.Barrier(2)
    bookings.may_undo.set()

    async def order(id, first, second):
        async with transactions.saga(id=id, timeout_s=600):
            await book(stub, first)
            await barrier.wait()
            await book(stub, second)

    async with transactions.serve(bookings, middleware=[one_tenant_cache()]), asyncio.timeout(60):
        first, second = await asyncio.gather(
            order("1", "a", "b"), order("2", "b", "a"), return_exceptions=True
        )
        await transactions.wait_idle(60)
    assert (first, bookings.seats) == (None, {"a", "b"})
    assert "which is still open" in second.cause


@pytest.mark.parametrize(("key", "confirmed"), [("1", [1]), ("as if another cache had received it", [1, 2])])
async def test_a_replayed_reservation_is_only_confirmed_if_another_attempt_has_run(
    transactions, key, confirmed
):
    def repeat(handler):
        async def handle(call):
            if "repeats" in call.metadata:
                await handler(call.with_metadata({":key": key}))
            return await handler(call)

        return handle

    payments = charging("reservation", [])()
    stub = transactions.stub(type(payments), middleware=[repeat]).with_options(metadata={":key": "1"})
    async with transactions.serve(payments, middleware=[one_tenant_cache()]), asyncio.timeout(60):
        await pay(transactions, stub, True)
        assert await pay(transactions, stub.with_options(metadata={"repeats": "1"}), True) == 1
        await transactions.wait_idle(60)
    assert sorted(payments.confirmed) == payments.effects == confirmed


async def test_a_reservation_cannot_run_after_its_confirmation(transactions):
    payments, branch = charging("reservation", [])(), new_id()
    async with transactions.serve(payments) as server, rpcfw.connect(server.endpoint) as client:
        reply = await client.stub(branches_of("Payments")).act("1", branch, "Payments/charge", "complete")
        late = client.stub(type(payments)).with_options(
            metadata={"saga-id": "1", "saga-step": f"reservation {branch}"}
        )
        with pytest.raises(rpcfw.RpcError, match="ABORTED"):
            await late.charge()
    assert ("has no record" in reply, payments.effects) == (True, [])


async def test_an_external_reservation_that_has_failed_is_not_confirmed(transactions):
    spent, branch = [], new_id()

    class Declined(rpcfw.ServiceError): ...

    @rpcfw.service
    class Points:
        @tx.reservation(external=True)
        @rpcfw.method(raises=[Declined])
        async def hold(self, points: int) -> None:
            raise Declined

        @tx.confirm(hold)
        async def spend(self, points: int) -> None:
            spent.append(points)

        @tx.cancel(hold)
        async def release(self) -> None: ...

    async with transactions.serve(Points()) as server, rpcfw.connect(server.endpoint) as client:
        points = client.stub(Points).with_options(
            metadata={"saga-id": "1", "saga-step": f"reservation {branch}"}
        )
        with pytest.raises(Declined):
            await points.hold(5)
        reply = await client.stub(branches_of("Points")).act("1", branch, "Points/hold", "complete")
    assert ("did not succeed" in reply, spent) == (True, [])


@pytest.mark.parametrize("order", ["first ends first", "retry ends first"])
@pytest.mark.parametrize("first_succeeds", [False, True])
async def test_a_late_attempt_does_not_affect_its_retry(transactions, first_succeeds, order):
    spent, branch, attempts = [], new_id(), asyncio.Queue()

    class Declined(rpcfw.ServiceError): ...

    @rpcfw.service
    class Points:
        @tx.reservation(external=True)
        @rpcfw.method(raises=[Declined])
        async def hold(self) -> int:
            attempts.put_nowait(succeeds := asyncio.get_running_loop().create_future())
            if not await succeeds:
                raise Declined
            return 7

        @tx.confirm(hold)
        async def spend(self, result) -> None:
            spent.append(result)

        @tx.cancel(hold)
        async def release(self) -> None: ...

    async with transactions.serve(Points()) as server, rpcfw.connect(server.endpoint) as client:
        points = client.stub(Points).with_options(
            metadata={"saga-id": "1", "saga-step": f"reservation {branch}"}
        )
        act = client.stub(branches_of("Points")).act
        first = asyncio.ensure_future(points.hold()), await attempts.get(), first_succeeds
        async with transactions.begin() as db:  # as if its `timeout_s` had passed
            await db.execute(sqlalchemy.text("UPDATE rpcfw_steps SET busy_until = 0"))
        retry = asyncio.ensure_future(points.hold()), await attempts.get(), True
        for call, outcome, succeeds in (first, retry) if order == "first ends first" else (retry, first):
            if not retry[0].done():
                with pytest.raises(rpcfw.RpcError, match="its timeout_s has not passed"):
                    await act("1", branch, "Points/hold", "undo")
            outcome.set_result(succeeds)
            await asyncio.gather(call, return_exceptions=True)
        await act("1", branch, "Points/hold", "complete")
    assert spent == [7]


async def test_attempts_that_begin_in_the_same_millisecond_do_not_both_run(transactions, monkeypatch):
    runs, has_begun, may_end, now = [], asyncio.Event(), asyncio.Event(), now_ms()
    monkeypatch.setattr("rpcfw.transactions._participant.now_ms", lambda s=0: now + int(s * 1000))

    @rpcfw.service
    class Cards:
        @tx.step(external=True)
        async def charge(self) -> None:
            runs.append("charge")
            if not has_begun.is_set():
                has_begun.set()
                await may_end.wait()

        @tx.compensate(charge)
        async def refund(self) -> None: ...

    async with transactions.serve(Cards()) as server, rpcfw.connect(server.endpoint) as client:
        cards = client.stub(Cards).with_options(metadata={"saga-id": "1", "saga-step": f"step {new_id()}"})
        first = asyncio.ensure_future(cards.charge())
        await has_begun.wait()
        (second,) = await asyncio.gather(cards.charge(), return_exceptions=True)
        may_end.set()
        await first
    assert (runs, "may still be running" in str(second)) == (["charge"], True)


class Declined(rpcfw.ServiceError): ...


@pytest.mark.parametrize("is_committed", [False, True], ids=["commit is lost", "reply is lost"])
@pytest.mark.parametrize("failing", [1, 2], ids=["intent", "end"])
async def test_a_repeated_commit_does_not_affect_a_simultaneous_attempt(
    tmp_path, monkeypatch, failing, is_committed
):
    """The second attempt arrives while the first waits to repeat a commit. Both have the same deadline."""
    has_failed, has_arrived, may_end = asyncio.Event(), asyncio.Event(), asyncio.Event()
    commits, running, now, branch = itertools.count(1), [], now_ms(), new_id()
    monkeypatch.setattr("rpcfw.transactions._participant.now_ms", lambda s=0: now + int(s * 1000))

    class Store(SqlAlchemyStore):
        def is_transient(self, error):
            return isinstance(error, ConnectionResetError) or super().is_transient(error)

        @contextlib.asynccontextmanager
        async def transaction(self):
            fails = attempt() == "first" and next(commits) == failing
            with contextlib.suppress(ConnectionResetError):
                async with super().transaction() as connection:
                    yield connection
                    if fails and not is_committed:
                        raise ConnectionResetError
            if fails:
                has_failed.set()
                await has_arrived.wait()
                raise ConnectionResetError

    def attempt():
        return (call := serving()) and call.metadata.get("attempt")

    @rpcfw.service
    class Cards:
        @tx.step(external=True)
        @rpcfw.method(raises=[Declined])
        async def charge(self) -> None:
            if attempt() == "second":
                running.append("second")
                has_arrived.set()
                await may_end.wait()
            elif running:
                running.append("first")
            raise Declined

        @tx.compensate(charge)
        async def refund(self) -> None:
            running.append("refund")

    def charge(name):
        metadata = {"saga-id": "1", "saga-step": f"step {branch}", "attempt": name}
        call = client.stub(Cards).with_options(metadata=metadata).charge()
        return asyncio.gather(call, return_exceptions=True)

    transactions = tx.Transactions("test", Store(f"sqlite:///{tmp_path}/steps.db"))
    async with transactions.serve(Cards()) as server, rpcfw.connect(server.endpoint) as client:
        first = charge("first")
        await has_failed.wait()
        second = charge("second")
        second.add_done_callback(lambda _: has_arrived.set())
        await first
        with contextlib.suppress(rpcfw.RpcError):
            await client.stub(branches_of("Cards")).act("1", branch, "Cards/charge", "undo")
        may_end.set()
        await second
    first_held_the_step = is_committed == (failing == 1)
    assert running == (["refund"] if first_held_the_step else ["second"])


async def test_the_wait_for_another_saga_ends_with_the_call(transactions):
    stub, bookings = transactions.stub(Bookings), Bookings()
    async with transactions.serve(bookings, middleware=[one_tenant_cache()]), asyncio.timeout(60):
        with contextlib.suppress(KeyError):
            async with transactions.saga():
                await book(stub, "1a")
                raise KeyError
        with pytest.raises(tx.Aborted, match=r"within the call's timeout|DEADLINE_EXCEEDED"):
            async with transactions.saga(timeout_s=600):
                await book(stub.with_options(timeout_s=0.5), "1a")
        bookings.may_undo.set()
        await transactions.wait_idle(60)
    assert not bookings.seats


async def test_a_store_that_loses_the_origin_of_a_step_is_reported(transactions, caplog):
    class Store(MemoryIdempotencyStore):
        async def finish(self, key, method, outcome):
            await super().finish(key, method, type(outcome)(outcome.result, outcome.error, outcome.digest))

    payments = charging("step", [])()
    stub = transactions.stub(type(payments)).with_options(metadata={":key": "1"})
    async with transactions.serve(payments, middleware=[one_tenant_cache(store=Store())]):
        await pay(transactions, stub, True)
    assert "keep Outcome.response in a custom IdempotencyStore" in caplog.text


async def test_a_key_from_a_middleware_cannot_replay_an_undone_step(transactions):
    def keyed(handler):
        return lambda call: handler(
            call.with_metadata({":key": "1"}) if call.method.name == "charge" else call
        )

    payments = charging("step", [])()
    stub = transactions.stub(type(payments), middleware=[keyed])
    async with transactions.serve(payments, middleware=[one_tenant_cache()]), asyncio.timeout(60):
        await pay(transactions, stub, False)
        with pytest.raises(tx.Aborted, match="which has been aborted; use another key"):
            await pay(transactions, stub, True)
        await transactions.wait_idle(60)
    assert payments.effects == []


async def test_the_replay_of_another_applications_step_is_reported(transactions, tmp_path, caplog):
    payments = charging("step", [])()
    other = tx.Transactions("other", SqlAlchemyStore(f"sqlite:///{tmp_path}/other.db"))
    own = transactions.stub(type(payments))
    server = transactions.serve(payments, middleware=[one_tenant_cache()], listen="tcp://127.0.0.1:0")
    async with server, other, asyncio.timeout(60):
        for owner, stub in (transactions, own), (other, other.stub(type(payments), server.endpoint)):
            assert await pay(owner, stub.with_options(metadata={":key": "1"}), True) == 1
    assert "replayed a step of another application" in caplog.text


@rpcfw.service
class Vouchers:
    def __init__(self):
        self.claims = []

    @public
    @tx.inbox()
    async def claim(self, code: str, db=rpcfw.Depends(tx.session)) -> str:
        self.claims.append(code)
        return f"voucher of {rpcfw.current_call().principal.name}"

    @public
    @tx.inbox()
    async def note(self, code: str, db=rpcfw.Depends(tx.session)) -> None:
        self.claims.append(code)


SENDERS = {
    "ada": Principal("ada", claims={"iss": "one"}),
    "ada-by-gateway": Principal("ada"),
    "other-ada": Principal("ada", claims={"iss": "two"}),
    "bob": Principal("bob"),
    "consumer": Principal("consumer", {"transactions"}),
}


@pytest.mark.parametrize("id_prefix", ["", f"{time.time_ns() // 10**6:012x}"], ids=["random", "uuid7"])
async def test_an_inbox_keeps_the_messages_of_its_senders_apart(transactions, id_prefix):
    vouchers, numbers = Vouchers(), itertools.count()
    server = transactions.serve(vouchers, middleware=[Login(StaticTokens(SENDERS))])
    async with server, rpcfw.connect(server.endpoint) as client:

        def send(token, method, code):
            metadata = {"message-id": id, "authorization": f"Bearer {token}"}
            return getattr(client.stub(Vouchers).with_options(metadata=metadata), method)(code)

        for second, method, code in itertools.product([*SENDERS, "guest"], ["claim", "note"], "ab"):
            id = (id_prefix + hashlib.md5(bytes(next(numbers))).hexdigest())[:32]
            result = await send("ada", method, "a")
            may_repeat = second in ("ada", "ada-by-gateway", "consumer")
            if code == "a" and (may_repeat or method == "note"):
                assert await send(second, method, code) == result
            else:
                problem = "with other arguments" if may_repeat else "another caller has used"
                with pytest.raises(rpcfw.RpcError, match=f"ALREADY_EXISTS.*{problem}"):
                    await send(second, method, code)
    assert vouchers.claims == ["a"] * next(numbers)


async def test_another_relay_can_repeat_a_delivery(transactions):
    vouchers, results, topic = Vouchers(), [], tx.Topic("claims", str)
    stub = transactions.stub(Vouchers)

    async def sink(code):
        for token in ("ada", "bob"):
            metadata = {"message-id": code, "authorization": f"Bearer {token}"}
            results.append(await stub.with_options(metadata=metadata).claim(code))

    transactions.route(topic, sink)
    server = transactions.serve(vouchers, middleware=[Login(StaticTokens(SENDERS))])
    async with server:
        async with transactions.begin() as db:
            await transactions.send(db, topic, "a")
        await transactions.wait_idle(20)
    assert (results, vouchers.claims) == (["voucher of ada"] * 2, ["a"])


class Base(orm.DeclarativeBase): ...


class OrderRow(Base):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    state: orm.Mapped[str] = orm.mapped_column(default="new")


class Order(pydantic.BaseModel, from_attributes=True):
    id: int | None
    state: str | None


async def test_the_stored_result_of_an_unflushed_row_has_its_generated_values(transactions):
    undone = []

    @rpcfw.service
    class Orders:
        @tx.step()
        async def place(self, db=rpcfw.Depends(tx.session)) -> Order:
            db.add(row := OrderRow())
            return row

        @tx.compensate(place)
        async def remove(self, result) -> None:
            undone.append(result)

        @tx.inbox()
        async def book(self, db=rpcfw.Depends(tx.session)) -> Order:
            db.add(row := OrderRow())
            return row

    stub = transactions.stub(Orders)
    async with transactions.serve(Orders()):
        async with transactions.begin() as db:
            await db.run_sync(lambda session: Base.metadata.create_all(session.connection()))
        with contextlib.suppress(KeyError):
            async with transactions.saga():
                placed = await stub.place()
                raise KeyError
        await transactions.wait_idle(60)
        book = stub.with_options(metadata={"message-id": "1"}).book
        assert [await book(), await book()] == [Order(id=2, state="new")] * 2
    assert undone == [placed] == [Order(id=1, state="new")]


class CartRow(Base):
    __tablename__ = "carts"
    __mapper_args__ = {"eager_defaults": True}  # noqa: RUF012
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    state: orm.Mapped[str]
    changes: orm.Mapped[int] = orm.mapped_column(default=0, onupdate=sqlalchemy.text("changes + 1"))


class Cart(pydantic.BaseModel, from_attributes=True):
    state: str
    changes: int


async def test_a_returned_row_has_the_values_that_its_update_computed(transactions):
    async def change(db, state):
        row = await db.get(CartRow, 1)
        row.state = state
        return row

    @rpcfw.service
    class Carts:
        @tx.step()
        async def pay(self, db=rpcfw.Depends(tx.session)) -> Cart:
            return await change(db, "paid")

        @tx.compensate(pay)
        async def refund(self) -> None: ...

        @tx.inbox()
        async def ship(self, db=rpcfw.Depends(tx.session)) -> list[Cart]:
            return [await change(db, "shipped")]

    stub = transactions.stub(Carts)
    async with transactions.serve(Carts()):
        async with transactions.begin() as db:
            await db.run_sync(lambda session: Base.metadata.create_all(session.connection()))
            db.add(CartRow(id=1, state="new"))
        async with transactions.saga():
            assert await stub.pay() == Cart(state="paid", changes=1)
        ship = stub.with_options(metadata={"message-id": "1"}).ship
        assert [await ship(), await ship()] == [[Cart(state="shipped", changes=2)]] * 2


@pytest.mark.parametrize(("amount", "status", "runs"), [("1", 201, 1), ("nan", 500, 2)])
async def test_a_guarded_inbox_over_http(transactions, amount, status, runs):
    seen, checks = [], []

    async def check(db=rpcfw.Depends(tx.session)) -> None:
        checks.append(await db.scalar(sqlalchemy.text("SELECT 1")))

    @rpcfw.service
    class Ledger:
        @rpcfw.guard(check)
        @tx.inbox()
        async def book(self, amount: str, db=rpcfw.Depends(tx.session)) -> float:
            seen.append(amount)
            rpcfw.http.set_response(201)
            return float(amount)

    server = transactions.serve(Ledger(), protocols=[http := Http()], middleware=[one_tenant_cache()])
    async with server, httpx.AsyncClient(trust_env=False, verify=False, timeout=60) as web:
        for key in "112":
            headers = {"message-id": "1", "idempotency-key": key}
            reply = await web.post(
                f"{http.endpoints[0]}/Ledger/book", json={"amount": amount}, headers=headers
            )
            assert reply.status_code == (200 if (key, status) == ("2", 201) else status)
    assert (len(seen), checks) == (runs, [1] * 3)


async def test_an_inbox_rejects_an_empty_message_id(transactions):
    @rpcfw.service
    class Ledger:
        @tx.inbox()
        async def book(self, db=rpcfw.Depends(tx.session)) -> None: ...

    async with transactions.serve(Ledger()) as server, rpcfw.connect(server.endpoint) as client:
        with pytest.raises(rpcfw.RpcError, match="send the metadata 'message-id'"):
            await client.stub(Ledger).with_options(metadata={"message-id": ""}).book()
