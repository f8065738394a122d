"""For every kind of method, a guard runs or is rejected. Providers receive the arguments of the call."""

import asyncio
import contextlib
import enum
from collections import Counter, deque
from collections.abc import AsyncIterator, Sequence
from decimal import Decimal
from typing import Annotated, Any, Literal, NewType, Protocol
from unittest import mock

import httpx
import numpy as np
import pydantic
import pytest

import rpcfw
import rpcfw.raft
from examples.ports import free_url
from rpcfw import Depends, InterfaceError, guard
from rpcfw import transactions as tx
from rpcfw._core.idempotency_keys import KEY
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.testing import override_dependency
from rpcfw.transactions._context import MESSAGE_KEY
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.support.one_tenant import one_tenant_cache


async def get_amount(amount: int):
    return amount


async def positive(value=Depends(get_amount)):
    if value < 0:
        raise rpcfw.RpcError(rpcfw.Code.PERMISSION_DENIED, "denied")


def denied():
    return pytest.raises((rpcfw.RpcError, tx.Aborted), match="PERMISSION_DENIED")


def revoked():
    return override_dependency(get_amount, lambda amount: -amount)


@contextlib.asynccontextmanager
async def serving(service, protocol="tcp", **options):
    async with (
        rpcfw.serve(service, protocols=[Http(), Grpc()], **options) as server,
        rpcfw.connect(f"{protocol}://127.0.0.1:{server.endpoint.port}") as client,
        httpx.AsyncClient(
            base_url=f"http://127.0.0.1:{server.endpoint.port}", verify=False, trust_env=False
        ) as web,
    ):
        yield client, web


@rpcfw.service
@guard(positive)
class Kinds:
    def __init__(self):
        self.seen = asyncio.Queue()

    async def unary(self, *, amount: int) -> int:
        self.seen.put_nowait(amount)
        return amount

    def blocking(self, amount: int) -> int:
        return amount

    @guard(positive)
    async def stream(self, amount: int) -> AsyncIterator[int]:
        yield amount

    async def upload(self, amount: int, items: AsyncIterator[int]) -> int:
        return amount

    @rpcfw.method(oneway=True)
    async def notify(self, amount: int) -> None:
        self.seen.put_nowait(amount)


@pytest.mark.parametrize("protocol", ["tcp", "grpc"])
async def test_a_class_guard_runs_for_each_kind_of_method(protocol):
    async def items():
        yield 1

    async def stream(amount):
        return sum([each async for each in stub.stream(amount)])

    async with serving(service := Kinds(), protocol) as (client, web):
        stub = client.stub(Kinds)
        await stub.notify(-1)
        await stub.notify(2)
        assert await service.seen.get() == 2
        for method in (stub.unary, stub.blocking, stream, lambda amount: stub.upload(amount, items())):
            assert await method(amount=1) == 1
            with denied():
                await method(amount=-1)
        for name in ("unary", "blocking", "stream", "notify"):
            assert (await web.post(f"/Kinds/{name}", json={"amount": -1})).status_code == 403


async def test_guards_accumulate_in_order_and_share_values():
    events = []

    def note(name):
        async def provide():
            events.append(name)
            yield name
            events.append(name.upper())

        return provide

    shared = note("a")

    @rpcfw.service
    @guard(shared)
    class Api(Protocol):
        @guard(note("d"), Depends(note("e"), use_cache=False))
        async def run(self) -> str: ...

    @rpcfw.service
    @guard(note("x"))
    class Other:
        async def other(self) -> None: ...

    @guard(note("b"))
    class Mixin:
        def helper(self): ...

    class Base(Mixin, Api):
        @guard(note("f"))
        @guard(note("g"))
        async def run(self): ...

    last = note("h")

    @guard(note("c"))
    class Service(Base, Other):
        async def run(self, one=Depends(last), two=Depends(shared)):
            await super().run()
            return one + two

    async with serving(Service()) as (client, _):
        assert await client.stub(Api).run() == "ha"
    assert "".join(events) == "abcdefghHGFEDCBA"


async def test_a_mock_keeps_the_guards_of_its_interface():
    fake = mock.create_autospec(Kinds, instance=True)
    fake.unary.return_value = 5
    async with serving(fake) as (client, _):
        assert await client.stub(Kinds).unary(amount=1) == 5
        with denied():
            await client.stub(Kinds).unary(amount=-1)


Positive = Annotated[int, pydantic.Field(gt=0)]


@pytest.mark.parametrize(
    ("sent", "expected", "problem"),
    [
        (int, float | None, ""),
        (int, Any, ""),
        (int, "int", ""),
        (Positive, int, ""),
        (Positive, Positive, ""),
        (Literal["a"], str, ""),
        (NewType("Id", int), int, ""),
        (list[int], Sequence[int], ""),
        (tuple[int, ...], tuple[int, ...], ""),
        (int, str, "expects str"),
        (int | None, int, "expects int"),
        (list[int], list[str], "expects list"),
        (int, Positive, "constraints"),
        (int, "CurrentUser", "cannot be resolved"),
        (AsyncIterator[int], Any, "stream"),
    ],
)
def test_the_type_of_an_argument_is_checked_at_startup(sent, expected, problem):
    def provider(value: expected): ...

    @rpcfw.service
    class Api:
        @guard(provider)
        async def run(self, value: sent) -> None: ...

    with pytest.raises(InterfaceError, match=problem) if problem else contextlib.nullcontext():
        rpcfw.serve(Api())


@pytest.mark.parametrize(
    ("member", "problem"),
    [
        ("@guard(positive)\n async def go(self, count: int) -> None: ...", r"'amount'.*Api/go\(count\)"),
        ("@guard\n async def go(self) -> None: ...", "pass a provider"),
        ("@guard(positive)\n @rpcfw.in_process\n def go(self, amount: int) -> None: ...", "another process"),
        ("@rpcfw.in_process\n @guard(positive)\n def go(self, amount: int) -> None: ...", "another process"),
        ("@guard(positive)\n async def _go(self): ...", "not a remote"),
        ("@guard(positive)\n @rpcfw.local\n async def go(self): ...", "not a remote"),
        (
            "@rpcfw.batched(max_size=1, max_wait_s=0, copy=False)\n @guard(positive)\n def _go(self, items): ...",
            "not a remote",
        ),
        ("\n@guard(positive)\ndef go(amount): ...", "not a remote"),
    ],
)
def test_a_guard_that_cannot_run_is_rejected(member, problem):
    source = f"@rpcfw.service\nclass Api:\n async def run(self) -> None: ...\n {member}\nrpcfw.serve(Api())"
    with pytest.raises(InterfaceError, match=problem):
        exec(source, {**globals()})


async def test_a_guard_in_a_helper_class_fails_the_call(caplog):
    class Helper:
        @guard(positive)
        def delete(self, amount): ...

    @rpcfw.service
    class Api:
        async def run(self) -> None:
            Helper().delete(-1)

    async with serving(Api()) as (client, _):
        with pytest.raises(rpcfw.RpcError):
            await client.stub(Api).run()
    assert "not a remote method, so @rpcfw.guard(positive)" in caplog.text


async def test_guards_run_for_a_replay():
    async with serving(service := Kinds(), middleware=[one_tenant_cache()]) as (_, web):

        def post():
            return web.post("/Kinds/unary", json={"amount": 1}, headers={"idempotency-key": "a"})

        checked = []
        with override_dependency(positive, lambda: checked.append(1)):
            assert [each.json() for each in await asyncio.gather(post(), post(), post())] == [1, 1, 1]
        with revoked():
            assert (await post()).status_code == 403
        assert ((await post()).json(), service.seen.qsize(), len(checked)) == (1, 1, 3)


@rpcfw.service
class Account:
    @guard(positive)
    async def add(self, amount: int) -> int:
        return amount


@rpcfw.service
class Bank:
    async def open(self) -> rpcfw.Ref[Account]:
        return Account()


async def test_guards_run_on_a_reference():
    server = rpcfw.serve(Bank(), middleware=[one_tenant_cache()])
    async with server, rpcfw.connect(server.endpoint) as client:
        account = await client.stub(Bank).open()
        assert await account.add(1) == 1
        with denied():
            await account.add(-1)
        keyed = account.with_options(metadata={KEY: "a"})
        assert await keyed.add(1) == await keyed.add(1) == 1
        with revoked(), denied():
            await keyed.add(1)


async def test_guards_run_before_a_command_is_replicated(tmp_path):
    def counter(provider):
        @rpcfw.raft.replicated
        @rpcfw.service
        class Counter:
            value: int

            @guard(provider)
            async def add(self, amount: int) -> int:
                self.value += amount
                return self.value

        return Counter

    address, service = free_url(), counter(positive)
    async with (
        rpcfw.raft.serve(service, address, data=tmp_path, secret=False),
        rpcfw.connect(address) as client,
    ):
        with denied():
            await client.stub(service).add(-1)
        assert await client.stub(service).add(1) == 1
    with pytest.raises(InterfaceError, match="cannot take `self`"):
        rpcfw.raft.serve(counter(lambda self: None), address, data=tmp_path, secret=False)


async def test_guards_run_for_steps_and_duplicates_but_not_for_follow_ups(tmp_path):
    done = asyncio.Queue()

    @rpcfw.service
    @guard(positive, tx.session)
    class Stock:
        @tx.step()
        async def take(self, amount: int, db=Depends(tx.session)) -> None: ...

        @tx.compensate(take)
        async def give_back(self) -> None:
            done.put_nowait("undone")

        @tx.after_commit()
        async def ship(self, amount: int) -> None:
            done.put_nowait("shipped")

        @tx.inbox()
        async def receive(self, amount: int, db=Depends(tx.session)) -> None: ...

    async def order(taken, shipped):
        async with transactions.saga():
            await stock.take(taken)
            await stock.ship(shipped)

    transactions = tx.Transactions("test", SqlAlchemyStore(f"sqlite:///{tmp_path}/steps.db"))
    stock = transactions.stub(Stock)
    server = transactions.serve(Stock(), middleware=[one_tenant_cache()])
    async with server, rpcfw.connect(server.endpoint) as client, asyncio.timeout(30):
        for amounts in ((-1, 1), (1, -1)):
            with denied():
                await order(*amounts)
        assert await done.get() == "undone"
        await order(1, 1)
        assert await done.get() == "shipped"
        inbox = client.stub(Stock).with_options(metadata={MESSAGE_KEY: "1", KEY: "a"})
        await inbox.receive(1)
        await inbox.receive(1)
        with revoked(), denied():
            await inbox.receive(1)


def is_positive(amount: int = 1) -> bool:
    return amount > 0 or None


def has_account(amount):
    account = {1: "ada"}.get(amount)
    return account and account == "ada"


async def only_returns_true(amount):  # noqa: RET503
    if amount > 0:
        return True


class Accounts:
    def exists(self, amount):
        accounts = """
ada
"""
        return dict(enumerate(accounts.split(), 1)).get(amount) and amount > 0


def has_credit(amount):
    return Decimal(max(amount, 0))


def has_any_right(amount):
    return (np.array([amount]) > 0).any()


def is_large_or_has_rights(amount):
    if amount > 100:
        return True
    return deque(range(amount))


class Right(enum.Flag):
    WRITE = 1


def may_write(amount) -> Right:
    return Right(amount > 0)


def has_annotated_right(amount) -> np.bool_:
    return has_any_right(amount)


def has_tickets(amount):
    return +Counter(day=amount)


def only_raises(amount):
    def is_invalid():
        return amount < 0

    if is_invalid():
        raise rpcfw.RpcError(rpcfw.Code.PERMISSION_DENIED, "permission denied")


@pytest.mark.parametrize(
    "provider",
    [
        is_positive,
        has_account,
        only_returns_true,
        Accounts().exists,
        has_credit,
        has_any_right,
        is_large_or_has_rights,
        may_write,
        has_annotated_right,
        has_tickets,
        only_raises,
        lambda amount: max(amount, 0),
        lambda amount: amount > 0 or None,
        Annotated[None, Depends(positive)],
    ],
)
async def test_each_form_of_a_guard_covers_the_methods_of_a_mixin(provider):
    @rpcfw.service
    @guard(provider)
    class Base:
        async def check(self, amount: int) -> None: ...

    class Mixin:
        async def pay(self, amount: int = 1) -> None: ...

    @rpcfw.service
    class Bank(Base, Mixin): ...

    async with rpcfw.serve(Bank()) as server, rpcfw.connect(server.endpoint) as client:
        await client.stub(Bank).pay(1)
        with denied():
            await client.stub(Bank).pay(-1)


async def test_a_rejection_is_not_stored_as_the_outcome_of_a_key():
    @rpcfw.service
    class Bank:
        @guard(positive)
        async def pay(self, amount: int) -> int:
            return amount

    async with (
        rpcfw.serve(Bank(), middleware=[one_tenant_cache()]) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        bank = rpcfw.with_options(client.stub(Bank), metadata={KEY: "once"})
        with revoked(), denied():
            await bank.pay(1)
        assert await bank.pay(1) == 1


async def test_a_rejected_external_step_is_not_compensated(tmp_path):
    refunds = []

    @rpcfw.service
    class Bank:
        @tx.step(external=True, timeout_s=5)
        @guard(positive)
        async def pay(self, amount: int) -> None: ...

        @tx.compensate(pay)
        async def refund(self, amount: int) -> None:
            refunds.append(amount)

    transactions = tx.Transactions("bank", SqlAlchemyStore(f"sqlite:///{tmp_path}/bank.db"))
    bank = transactions.stub(Bank)
    async with transactions.serve(Bank()):
        with denied():
            async with transactions.saga(id="1"):
                await bank.pay(-1)
        await transactions.wait("1")
    assert refunds == []
