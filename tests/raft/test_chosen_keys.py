"""A replicated service rejects an idempotency key that another tenant could choose too."""

import asyncio
import contextlib
import uuid
from typing import Protocol

import pytest

import rpcfw
from examples.ports import free_url
from rpcfw import raft
from rpcfw import transactions as tx
from rpcfw.auth import BearerToken, Login, StaticTokens, hash_token
from rpcfw.grpc import Grpc
from rpcfw.middleware import IdempotencyCache, IdempotencyKeys, MemoryIdempotencyStore
from rpcfw.testing.memory import in_memory
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.raft.test_replicated_stubs import losing_every_other_reply

LOGIN = Login(StaticTokens({hash_token(name): rpcfw.Principal(name) for name in ("ada", "bob")}))


@rpcfw.service
class Invoices(Protocol):
    async def create(self) -> int: ...


def invoices(*decorators, **options):
    class Implementation(Invoices):
        count: int

        async def create(self) -> int:
            self.count += 1
            return self.count

    for decorator in decorators:
        decorator(Implementation.create)
    return raft.replicated(**options)(Implementation)


@contextlib.asynccontextmanager
async def member(service, folder, scheme="tcp", url=None, **settings):
    """Run a single member, and yield a client for it."""
    url = url or free_url()
    async with (
        raft.serve(service, url, data=folder, secret=False, protocols=[Grpc()], **settings),
        rpcfw.connect(url.replace("tcp", scheme), timeout_s=60) as client,
    ):
        yield client


def connect_with_keys(server, scheme):
    url = str(server.endpoint).replace("tcp", scheme)
    return rpcfw.connect(url, middleware=[IdempotencyKeys()], timeout_s=60)


def create(stub, key, **metadata):
    return rpcfw.with_options(stub, metadata={":key": key, **metadata}).create()


async def assert_rejected(call):
    with pytest.raises(rpcfw.RpcError, match=r"could also choose.*shared_keys=True") as caught:
        await call
    assert caught.value.code is rpcfw.Code.INVALID_ARGUMENT


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
@pytest.mark.parametrize("has_cache", [False, True])
async def test_an_anonymous_caller_needs_a_random_key(tmp_path, scheme, has_cache):
    service = invoices()
    middleware = [IdempotencyCache(store=MemoryIdempotencyStore())] if has_cache else []
    async with member(service, tmp_path, scheme, middleware=middleware) as client:
        assert await client.stub(service).create() == 1
        for stub in (client.stub(service), client.stub(Invoices)):
            for key in ("invoice 1", b"invoice 1", b"invoice 00000001", "0" * 32):
                await assert_rejected(create(stub, key))
        for count, key in enumerate([str(uuid.uuid4()), uuid.uuid4().bytes], 2):
            assert [await create(client.stub(service), key) for _ in range(2)] == [count, count]


async def test_shared_keys_are_accepted_and_keep_their_stored_outcomes(tmp_path):
    url, key = free_url(), str(uuid.uuid4())
    async with member(service := invoices(), tmp_path, url=url) as client:
        assert await create(client.stub(service), key) == 1
    async with member(service := invoices(shared_keys=True), tmp_path, url=url) as client:
        assert [await create(client.stub(service), each) for each in (key, "a", "a")] == [1, 2, 2]


async def test_a_service_in_memory_has_the_same_rule():
    async with in_memory(invoices()) as client:
        await assert_rejected(create(client.stub(Invoices), "a"))
    async with in_memory(invoices(shared_keys=True)) as client:
        assert await create(client.stub(Invoices), "a") == 1


async def test_a_scope_separates_the_tenants(tmp_path):
    cache = IdempotencyCache(store=MemoryIdempotencyStore(), scope=lambda call: call.metadata["tenant"])
    async with member(service := invoices(), tmp_path, middleware=[cache]) as client:
        for key, counts in ("1", [1, 2, 1]), (b"2", [3, 4, 3]):
            assert [await create(client.stub(service), key, tenant=each) for each in "aba"] == counts


@pytest.mark.parametrize("scope", [None, lambda call: "acme"])
async def test_the_retry_of_a_separate_interface_has_the_same_generated_key(tmp_path, scope):
    @rpcfw.service
    class Tally(Protocol):
        async def add(self) -> int: ...

    @raft.replicated
    class Implementation(Tally):
        count: int

        async def add(self) -> int:
            self.count += 1
            return self.count

    middleware = [losing_every_other_reply, IdempotencyCache(store=MemoryIdempotencyStore(), scope=scope)]
    async with member(Implementation, tmp_path, middleware=middleware) as client:
        assert [await client.stub(Tally).add() for _ in range(2)] == [1, 2]


async def test_each_user_has_their_own_keys(tmp_path):
    async with member(service := invoices(), tmp_path, middleware=[LOGIN]) as client:
        stub = client.stub(service)
        counts = [await create(stub, "1", authorization=f"Bearer {user}") for user in ("ada", "bob", "ada")]
    assert counts == [1, 2, 1]


@pytest.mark.parametrize("has_issuers", [False, True])
async def test_a_guard_may_select_a_tenant_of_the_user(tmp_path, has_issuers):
    service, url, cache = invoices(rpcfw.guard(lambda: True)), free_url(), IdempotencyCache()
    cache._has_issuers = has_issuers  # the cache then replaces the key
    async with (
        raft.serve(service, url, data=tmp_path, middleware=[LOGIN, cache]),
        rpcfw.connect(url, middleware=[BearerToken("ada")], timeout_s=60) as client,
    ):
        await assert_rejected(create(client.stub(service), "1"))
        assert await create(client.stub(service), str(uuid.uuid4())) == 1


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
@pytest.mark.parametrize("gateway_scheme", ["tcp", "grpc"])
async def test_a_handler_can_forward_a_generated_key(tmp_path, scheme, gateway_scheme):
    async with member(service := invoices(), tmp_path, scheme) as backend:

        @rpcfw.service
        class Gateway:
            async def create(self) -> list[int]:
                key = rpcfw.current_call().metadata[":key"]
                return [await create(backend.stub(service), key) for _ in range(2)]

        async with (
            rpcfw.serve(
                Gateway(), middleware=[IdempotencyCache(store=MemoryIdempotencyStore())], protocols=[Grpc()]
            ) as server,
            connect_with_keys(server, gateway_scheme) as client,
        ):
            assert await client.stub(Gateway).create() == [1, 1]


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
async def test_a_forwarded_key_is_not_reused_with_other_arguments_through_a_protocol(tmp_path, scheme):
    @rpcfw.service
    class Stock(Protocol):
        async def reserve(self, item: str) -> str: ...

    @raft.replicated
    class Implementation(Stock):
        count: int

        async def reserve(self, item: str) -> str:
            self.count += 1
            return item

    async with member(Implementation, tmp_path, scheme) as backend:

        @rpcfw.service
        class Gateway:
            async def order(self) -> str:
                key = rpcfw.current_call().metadata[":key"]
                stock = rpcfw.with_options(backend.stub(Stock), metadata={":key": key})
                await stock.reserve("apple")
                try:
                    return await stock.reserve("pear")
                except rpcfw.RpcError as error:
                    return error.code.name

        async with (
            rpcfw.serve(Gateway(), middleware=[IdempotencyCache()]) as server,
            connect_with_keys(server, "tcp") as client,
        ):
            assert await client.stub(Gateway).order() == "INVALID_ARGUMENT"


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
async def test_a_forwarded_key_has_the_same_outcome_without_its_mark(tmp_path, scheme):
    keys = []
    async with member(service := invoices(shared_keys=True), tmp_path, scheme) as backend:

        @rpcfw.service
        class Gateway:
            async def create(self) -> int:
                keys.append(rpcfw.current_call().metadata[":key"])
                return await create(backend.stub(service), keys[0])

        async with (
            rpcfw.serve(
                Gateway(), middleware=[IdempotencyCache(store=MemoryIdempotencyStore())], protocols=[Grpc()]
            ) as server,
            connect_with_keys(server, "grpc") as client,
        ):
            assert await client.stub(Gateway).create() == 1
        assert await create(backend.stub(service), keys[0]) == 1


async def test_steps_follow_ups_and_sinks_can_pass_on_their_keys(tmp_path):
    transactions = tx.Transactions("shop", SqlAlchemyStore(f"sqlite:///{tmp_path}/shop.db"))
    topic, counts = tx.Topic("sold", int), asyncio.Queue()
    async with member(service := invoices(), tmp_path / "member") as backend:

        async def invoice(_=None):
            counts.put_nowait(await create(backend.stub(service), tx.current().key))

        @rpcfw.service
        class Billing:
            @tx.reservation(external=True)
            async def hold(self) -> None:
                await invoice()

            @tx.confirm(hold)
            async def pay(self) -> None:
                await invoice()

            @tx.cancel(hold)
            async def release(self) -> None: ...

        transactions.route(topic, invoice)
        billing = transactions.stub(Billing)
        async with transactions.serve(Billing()), asyncio.timeout(60):
            async with transactions.saga(id="order-1"):
                await billing.hold()
            async with transactions.begin() as db:
                await transactions.send(db, topic, 1)
            assert sorted([await counts.get() for _ in range(3)]) == [1, 2, 3]
