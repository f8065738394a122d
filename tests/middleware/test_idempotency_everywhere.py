"""An idempotency key takes effect or is reported, over each protocol and on references."""

import asyncio
import contextlib
import dataclasses
import datetime
import uuid
from collections.abc import AsyncIterator
from decimal import Decimal
from typing import Annotated, Any

import httpx
import msgspec
import pydantic
import pytest

import rpcfw
from rpcfw.auth import Login
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.middleware import IdempotencyCache, IdempotencyKeys, MemoryIdempotencyStore, Retry
from tests.released.replicated import Guest, Seats
from tests.released.state import free_urls
from tests.seed import seeded_rng
from tests.support.one_tenant import one_tenant_cache


class Order(pydantic.BaseModel):
    note: str | None = None
    tags: set[str] = set()
    counts: dict[int, float] = {}
    at: datetime.datetime | None = None
    pin: pydantic.SecretStr | None = None
    data: Any = None
    price: Decimal | None = None


FIELDS = {
    "note": [None, ""],
    "tags": [[], [*"abcde"]],
    "counts": [{3: 1, 1: 2, 2: 0.5}, {3: 2, 1: 1, 2: 0.5}],
    "at": ["2020-01-01T12:00:00+02:00", "2020-01-01T12:00:00Z"],
    "price": [0, 1.0, "2.50"],
    "pin": ["1", "2"],
    "data": [{"b": 1.0, "a": [None]}, {"b": True, "a": [None]}],
}


@rpcfw.service
class Account:
    __slots__ = ("balance",)

    def __init__(self):
        self.balance = 0

    async def deposit(self, amount: int) -> int:
        self.balance += amount
        return self.balance


class Savings(Account):
    """Unlike its base, this class supports weak references."""


@dataclasses.dataclass
class Transfer:
    to: rpcfw.Ref[Account]
    amount: int


@rpcfw.service("Bank")
class Bank:
    def __init__(self, account=Savings):
        self.runs, self.accounts = 0, [account(), account()]
        self.notes = asyncio.Queue()

    async def place(self, order: Order | None, amount: int = 0) -> int:
        self.runs += 1
        return self.runs

    @rpcfw.idempotent
    async def count(self) -> int:
        return self.runs

    async def account(self, number: int) -> rpcfw.Ref[Account]:
        self.runs += 1
        return self.accounts[number]

    async def pay(self, transfer: Transfer) -> int:
        return await transfer.to.deposit(transfer.amount)

    async def pay_twice(self, to: rpcfw.Ref[Account]) -> list[int]:
        return [await keyed(to).deposit(1) for _ in range(2)]

    @rpcfw.method(oneway=True)
    async def note(self, text: str) -> None:
        self.notes.put_nowait(text)


def keyed(stub, key="k"):
    return rpcfw.with_options(stub, metadata={":key": key})


def serve(service, *middleware):
    return rpcfw.serve(service, middleware=middleware, protocols=[Http(), Grpc()])


@contextlib.asynccontextmanager
async def connect(server, scheme="tcp", **options):
    async with rpcfw.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}", **options) as client:
        yield client.stub(type(server.implementations[0]))


def browser(server):
    return httpx.AsyncClient(
        base_url=f"http://127.0.0.1:{server.endpoint.port}", trust_env=False, timeout=60, verify=False
    )


def rejected():
    return pytest.raises(rpcfw.RpcError, match=r"INVALID_ARGUMENT.*already used")


async def test_generated_arguments_are_compared_across_protocols():
    rng = seeded_rng()
    async with (
        serve(Bank(), one_tenant_cache()) as server,
        connect(server) as native,
        connect(server, "grpc") as grpc,
        browser(server) as web,
    ):
        for run in range(1, 41):
            order = {name: rng.choice(FIELDS[name]) for name in rng.sample([*FIELDS], rng.randrange(7))}
            name = rng.choice([*FIELDS])
            other = order | {name: next(each for each in FIELDS[name] if each is not order.get(name, ...))}
            response = await web.post(
                "/Bank/place", json={"order": order}, headers={"Idempotency-Key": str(run)}
            )
            assert response.json() == run
            for stub in (native, grpc):
                assert await keyed(stub, str(run)).place(Order(**order)) == run
                with rejected():
                    await keyed(stub, str(run)).place(Order(**other))


@pytest.mark.parametrize(
    ("order", "recorded"),
    [(None, "2de22be2f74542848626182a1525073d"), (Order(note="a"), "b545d467952bb651b93da8c6dc483c44")],
)
async def test_an_outcome_stored_by_release_0_3_is_replayed(order, recorded):
    class OldStore(MemoryIdempotencyStore):
        async def finish(self, key, method, outcome):
            assert key == b"Bank/place\0k"
            await super().finish(
                key, method, msgspec.structs.replace(outcome, digest=bytes.fromhex(recorded))
            )

    async with serve(Bank(), one_tenant_cache(store=OldStore())) as server, connect(server) as bank:
        assert [await keyed(bank).place(order, 5) for _ in range(2)] == [1, 1]
        with rejected():
            await keyed(bank).place(None, 6)


@pytest.mark.parametrize("cls", [Account, Savings])
async def test_a_key_belongs_to_one_object_even_in_a_shared_store(cls):
    store = MemoryIdempotencyStore()
    async with (
        serve(Bank(cls), one_tenant_cache(store=store)) as one,
        serve(Bank(cls), one_tenant_cache(store=store)) as two,
        connect(one) as bank,
        connect(one) as again,
        connect(two) as elsewhere,
    ):
        account = await bank.account(0)
        for same in (account, account, await again.account(0)):
            assert await keyed(same).deposit(5) == 5
        for other, amount in ((account, 6), (await bank.account(1), 5), (await elsewhere.account(0), 5)):
            with rejected():
                await keyed(other).deposit(amount)
    one.implementations[0].accounts.clear()
    assert not one._references.objects.identities


async def test_references_in_arguments_are_compared_after_reconnecting():
    async with serve(Bank(), one_tenant_cache()) as server:
        own = Account()
        for _ in range(2):
            async with connect(server) as bank:
                assert await keyed(bank).pay(Transfer(await bank.account(0), 5)) == 5
                assert await keyed(bank, "callback").pay(Transfer(own, 7)) == 7
                with rejected():
                    await keyed(bank).pay(Transfer(await bank.account(1), 5))
                with rejected():
                    await keyed(bank, "callback").pay(Transfer(own, 8))
            await server._references.objects.wait_released(60)


async def test_a_key_on_a_callback_needs_a_cache_in_the_client(caplog):
    async with serve(Bank()) as server:
        async with connect(server, callback_middleware=[one_tenant_cache()]) as bank:
            assert await bank.pay_twice(Account()) == [1, 1]
        async with connect(server) as bank:
            with pytest.raises(rpcfw.RpcError) as raised:
                await bank.pay_twice(Account())
    assert "callback_middleware" in f"{raised.value} {caplog.text}"


async def test_a_result_with_a_reference_is_neither_replayed_nor_computed_again():
    async with serve(Bank(), one_tenant_cache()) as server, connect(server) as bank:
        assert await (await keyed(bank).account(0)).deposit(1) == 1
        with pytest.raises(rpcfw.RpcError, match=r"FAILED_PRECONDITION.*references") as raised:
            await keyed(bank).account(0)
        assert (raised.value.executed, await bank.count()) == (True, 1)


async def test_without_a_cache_the_native_client_reports_supplied_keys(caplog):
    async with serve(Bank()) as server, connect(server, middleware=[IdempotencyKeys()]) as bank:
        with pytest.raises(rpcfw.RpcError, match=r"FAILED_PRECONDITION.*IdempotencyCache") as raised:
            await keyed(bank).place(None)
        assert (raised.value.executed, await bank.place(None)) == (False, 1)
        await bank.pay(Transfer(Account(), 1))
        assert "Bank/pay: idempotency" not in caplog.text
        with pytest.raises(rpcfw.RpcError, match=r"FAILED_PRECONDITION.*IdempotencyCache"):
            await keyed(bank, b"order 7").pay(Transfer(Account(), 1))


async def test_grpc_does_not_suggest_a_header_that_the_cache_ignores():
    async with serve(Bank(), one_tenant_cache()) as server, connect(server, "grpc") as bank:
        with pytest.raises(rpcfw.RpcError, match=r"as bytes$"):
            await keyed(bank, "Müller").place(None)
        assert [await keyed(bank, "Müller".encode()).place(None) for _ in range(2)] == [1, 1]


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
async def test_an_error_from_the_source_of_an_upload_does_not_claim_that_nothing_ran(scheme):
    @rpcfw.service("Table")
    class Table:
        async def store(self, rows: AsyncIterator[int]) -> int:
            return sum([row async for row in rows])

    async def rows():
        yield 1
        raise rpcfw.RpcError(rpcfw.Code.RESOURCE_EXHAUSTED, "limited", executed=False)

    async with serve(Table()) as server, connect(server, scheme) as table:
        with pytest.raises(rpcfw.RpcError, match="limited") as raised:
            await table.store(rows())
    assert raised.value.executed is None


@pytest.mark.both_loops(uvloop="scenarios")
async def test_a_rejected_retry_of_a_lost_call_is_an_unknown_outcome():
    errors = [
        rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "lost", {"memory": "a"}, origin=rpcfw.Origin.CONNECTION),
        rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "no node", {"waited_s": 1}, executed=False),
    ]

    async def fail(call):
        raise errors.pop(0)

    async with serve(Bank()) as server, connect(server, middleware=[Retry(), lambda _: fail]) as bank:
        with pytest.raises(rpcfw.RpcError, match="no node") as raised:
            await keyed(bank).place(None)
    assert raised.value.details["outcome"] == "unknown"


async def test_without_a_cache_a_key_is_reported_once_unless_the_method_is_idempotent(caplog):
    async with serve(Bank()) as server, browser(server) as web, connect(server, "grpc") as grpc:
        web.headers["Idempotency-Key"] = "k"
        bank = rpcfw.with_options(grpc, metadata={"idempotency-key": "k"})
        for run in (1, 2):
            assert await bank.place(None) == (await web.post("/Bank/count", json={})).json() == run
            assert (await web.post("/Bank/note", json={"text": "a"})).is_success
        assert (await web.get("/openapi.json")).is_success
        assert (await web.get("/missing")).status_code == 404
    reported = [each.partition(":")[0] for each in caplog.messages if "IdempotencyCache(store=...)" in each]
    assert reported == ["Bank/place", "Bank/note"]


async def get_tenant(call: rpcfw.Call) -> str:
    if not call.metadata["tenant"]:
        raise rpcfw.RpcError(rpcfw.Code.UNAUTHENTICATED, "no tenant")
    return call.metadata["tenant"]


@pytest.mark.slow_cases
@pytest.mark.parametrize("scope", [None, get_tenant, lambda call: call.metadata["tenant"]])
async def test_callers_that_a_dependency_identifies_need_a_scope(scope, caplog):
    @rpcfw.service("Shop")
    class Shop:
        async def buy(self, count: int, tenant: str = rpcfw.Depends(get_tenant)) -> str:
            return tenant

    login = Login(lambda _: rpcfw.Principal("frontend"))
    async with (
        serve(Shop(), login, IdempotencyCache(store=MemoryIdempotencyStore(), scope=scope)) as server,
        browser(server) as web,
    ):
        web.headers["Idempotency-Key"] = "k"
        statuses = [
            (await web.post("/Shop/buy", json={"count": count}, headers={"tenant": tenant})).status_code
            for tenant, count in [("a", 1), ("b", 2), ("a", 2), ("", 1)]
        ]
    assert statuses == ([200, 200, 400, 401] if scope else [400] * 4)
    assert ("scope=" in caplog.text) == (scope is None)


async def test_a_provider_that_cannot_be_a_scope_is_rejected(caplog):
    for provider in (lambda tenant=rpcfw.Depends(get_tenant): tenant, lambda: "a"):
        with pytest.raises(TypeError, match="takes only the Call"):
            IdempotencyCache(scope=provider)
    async with (
        serve(Bank(), IdempotencyCache(store=MemoryIdempotencyStore(), scope=lambda _: Order())) as server,
        connect(server) as bank,
    ):
        with pytest.raises(rpcfw.RpcError):
            await keyed(bank).place(None)
    assert "returned Order; return its ID" in caplog.text


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("decorate", "validator"),
    [(lambda cls: cls, pydantic.PlainValidator), (dataclasses.dataclass, pydantic.BeforeValidator)],
)
@pytest.mark.parametrize("define", [None, dataclasses.make_dataclass, msgspec.defstruct])
async def test_an_object_that_a_validator_looks_up_is_compared_by_its_serialized_form(
    decorate, validator, define
):
    @decorate
    class Wallet:
        spent: int = 0

    wallets = {"a": Wallet(), "b": Wallet()}
    names = {id(wallet): name for name, wallet in wallets.items()}
    by_id = Annotated[
        Wallet,
        validator(lambda name: wallets[name], json_schema_input_type=str),
        pydantic.PlainSerializer(lambda wallet: names[id(wallet)], return_type=str),
    ]
    payment = pydantic.create_model("Payment", to=(by_id, ...), copies=(list[by_id], ...))
    if define:
        payment = define("Payment", [("to", by_id), ("copies", list[by_id])])

    @rpcfw.service("Shop")
    class Shop:
        async def pay(self, value: payment, fees: by_id) -> None:
            fees.spent += 1

    async with serve(Shop(), one_tenant_cache()) as server, browser(server) as web:
        web.headers["Idempotency-Key"] = "k"
        for to, copy, fees in ("aaa", "aaa", "baa", "aba", "aab"):
            response = await web.post("/Shop/pay", json={"value": {"to": to, "copies": [copy]}, "fees": fees})
            assert response.is_success == (to == copy == fees), response.text
    assert wallets["a"].spent == 1


@pytest.mark.both_loops(uvloop="scenarios")
@pytest.mark.slow_cases
@pytest.mark.parametrize("origin", [rpcfw.Origin.CONNECTION, rpcfw.Origin.REMOTE])
@pytest.mark.parametrize("status", [400, 500, 503])
async def test_a_lost_downstream_call_stays_an_unknown_outcome(origin, status):
    details = {"retry_after_s": 1} if status == 503 else {}

    class Gateway(Bank):
        async def place(self, order: Order | None, amount: int = 0) -> int:
            if status == 400:
                raise rpcfw.ReferenceLost("lost", origin=origin, executed=None)
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "lost", details, origin=origin)

    async with serve(Gateway(), one_tenant_cache()) as server, browser(server) as web:
        for key in ("", "k", "k"):
            response = await web.post("/Bank/place", json={"order": None}, headers={"Idempotency-Key": key})
            assert (response.status_code, response.json()["details"]) == (
                status,
                details or {"outcome": "unknown"},
            )


async def test_the_error_for_a_reused_key_mentions_a_generated_default():
    item = dataclasses.make_dataclass(
        "Item", [("id", uuid.UUID, dataclasses.field(default_factory=uuid.uuid4))]
    )

    @rpcfw.service("Shop")
    class Shop:
        async def buy(self, value: item) -> None: ...

    async with serve(Shop(), one_tenant_cache()) as server, connect(server) as shop:
        await keyed(shop).buy(item())
        with pytest.raises(rpcfw.RpcError, match="default_factory"):
            await keyed(shop).buy(item())


@pytest.mark.both_loops(uvloop="scenarios")
async def test_a_retry_is_replayed_after_a_deploy_that_adds_optional_values():
    old = dataclasses.make_dataclass("Item", [("name", str)])
    new = dataclasses.make_dataclass("Renamed", [("name", str), ("price", Decimal, Decimal(0))])

    @rpcfw.service("Shop")
    class Old:
        async def buy(self, item: old, count: int) -> str:
            return "old"

    @rpcfw.service("Shop")
    class New:
        async def buy(self, count: int, item: new, note: str | None = None) -> str:
            return "new"

    store = MemoryIdempotencyStore()
    for service, item in ((Old, old), (New, new)):
        async with serve(service(), one_tenant_cache(store=store)) as server, connect(server) as shop:
            assert await keyed(shop).buy(item=item("a"), count=1) == "old"
            with rejected():
                await keyed(shop).buy(item=item("b"), count=1)


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
async def test_a_one_way_call_runs_once(scheme, caplog):
    async with serve(bank := Bank(), one_tenant_cache()) as server, connect(server, scheme) as stub:
        for key, text in ("aa", "aa", "ac", "bb"):
            with contextlib.suppress(rpcfw.RpcError):
                await keyed(stub, key).note(text)
        assert [await bank.notes.get() for _ in range(2)] == ["a", "b"]
    assert "already used" in caplog.text


@pytest.mark.parametrize("caches", [1, 0])
async def test_a_key_header_on_a_stream_is_reported_once(caches, caplog):
    @rpcfw.service("Feed")
    class Feed:
        async def watch(self) -> AsyncIterator[int]:
            yield 1

    async with serve(Feed(), *[one_tenant_cache()] * caches) as server, connect(server, "grpc") as feed:
        with_header = rpcfw.with_options(feed, metadata={"idempotency-key": "k"})
        assert [item for _ in range(2) async for item in with_header.watch()] == [1, 1]
        assert caplog.text.count("streams do not support keys") == 1
        with pytest.raises(rpcfw.RpcError, match="streams do not support keys"):
            _ = [item async for item in keyed(feed).watch()]


@pytest.mark.slow
async def test_a_replicated_service_accepts_a_string_key_over_each_protocol(tmp_path):
    (url,) = free_urls(["one"]).values()
    async with (
        rpcfw.raft.serve(Seats, url, data=tmp_path, peers=[url], protocols=[Http(), Grpc()]) as server,
        browser(server) as web,
    ):
        for scheme in ("tcp", "grpc"):
            async with rpcfw.connect(url.replace("tcp", scheme), timeout_s=60) as client:
                assert await keyed(client.stub(Seats)).book(1, Guest(name="ada")) == 1
                with rejected():
                    await keyed(client.stub(Seats)).book(2, Guest(name="ada"))
        body = {"seat": 1, "guest": {"name": "ada"}}
        assert (await web.post("/shop.Seats/book", json=body, headers={"Idempotency-Key": "k"})).json() == 1
