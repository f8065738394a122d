"""A key that the caller chooses never returns another tenant's result, and never runs twice in a full cache."""

import asyncio
import contextlib
import hashlib
import uuid
from collections.abc import AsyncIterator

import httpx
import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw.auth import Login, StaticTokens
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.middleware import IdempotencyCache, IdempotencyKeys, MemoryIdempotencyStore
from tests.docs.pages import ROOT, blocks_of
from tests.middleware.fleet import Fleet, outcome
from tests.middleware.test_idempotency_cache import counted, keyed
from tests.support.virtual_time import virtual_time

RANDOM = "3f0c1f6e-8a52-4d7b-9c1e-5b2a7d904e61"
HASH = hashlib.md5(b"invoice 2025-01").hexdigest()
BINARY = b"invoice-2025-001"  # as long as a generated key
ADA = {"authorization": "Bearer ada"}


def tenant_of(call: rpcfw.Call) -> str:
    return str(call.metadata.get("tenant"))


def memory_cache(scope=None, **limits):
    return IdempotencyCache(store=MemoryIdempotencyStore(**limits), scope=scope)


class Declined(rpcfw.ServiceError):
    run: int


@rpcfw.service
class Invoices:
    runs = 0

    async def count(self) -> int:
        self.runs += 1
        return self.runs

    async def create(self, tenant: str = rpcfw.Depends(tenant_of)) -> str:
        return f"{tenant} {await self.count()}"

    @rpcfw.idempotent
    async def show(self, tenant: str = rpcfw.Depends(tenant_of)) -> str:
        return tenant

    async def send_all(self) -> AsyncIterator[int]:
        yield await self.count()

    @rpcfw.idempotent
    async def watch(self) -> AsyncIterator[int]:
        yield self.runs

    @rpcfw.method(raises=[Declined])
    async def decline(self) -> None:
        raise Declined(await self.count())


@contextlib.asynccontextmanager
async def serving(*middleware, scheme="tcp"):
    """Yield a function that returns a stub with a key, or with generated keys, and other metadata."""
    async with (
        rpcfw.serve(Invoices(), middleware=middleware, protocols=[Grpc()]) as server,
        rpcfw.connect(str(server.endpoint).replace("tcp", scheme), middleware=[IdempotencyKeys()]) as client,
    ):
        yield lambda key="", **metadata: client.stub(Invoices).with_options(
            metadata={":key": key, **metadata}
        )


async def assert_rejected(call):
    with pytest.raises(RpcError, match=r"random UUID.*scope=lambda call: None") as raised:
        await call
    assert (raised.value.code, raised.value.executed) == (Code.INVALID_ARGUMENT, False)


both_protocols = pytest.mark.parametrize("scheme", ["tcp", "grpc"])


@both_protocols
async def test_a_key_that_another_caller_could_choose_is_rejected_before_it_runs(scheme, caplog):
    derived = str(uuid.uuid5(uuid.NAMESPACE_URL, "invoice"))
    async with serving(memory_cache(), scheme=scheme) as stub:
        for key in ("invoice 2025-01", b"invoice", BINARY, HASH, derived, f"{RANDOM} 1", "after 1"):
            await assert_rejected(stub(key).count())
        if scheme == "grpc":
            await assert_rejected(stub(**{"idempotency-key": HASH}).count())
        assert await stub().count() == 1
    assert "scope=lambda call: None" in caplog.text


@both_protocols
async def test_random_and_generated_keys_need_no_scope(scheme):
    version_7 = "01927b3e-8a52-7d7b-9c1e-5b2a7d904e61"
    keys = RANDOM, RANDOM.upper(), RANDOM.replace("-", ""), f'"{RANDOM}"', version_7, f"after {HASH}"
    async with serving(memory_cache(), scheme=scheme) as stub:
        for run, key in enumerate(keys, 1):
            assert [await stub(key).create() for _ in range(2)] == [f"None {run}"] * 2
        assert await stub().count() == 7
        assert await stub(**{"user-agent": "shop"}).count() == 8


@both_protocols
async def test_the_bytes_of_a_random_uuid_need_no_scope(scheme):
    async with serving(memory_cache(), scheme=scheme) as stub:
        assert [await stub(uuid.UUID(RANDOM).bytes).count() for _ in range(2)] == [1, 1]


@both_protocols
@pytest.mark.parametrize("removed", [None, ""])
async def test_a_generated_key_can_replace_a_chosen_binary_one(scheme, removed):
    async with serving(memory_cache(), scheme=scheme) as stub:
        assert await stub(BINARY).with_options(metadata={":key": removed}).count() == 1


@both_protocols
async def test_a_binary_key_is_chosen_whatever_the_middleware_of_the_client(scheme):
    def choose(handler):
        return lambda call: handler(call.with_metadata([(":key", BINARY)]))

    def repeat(handler):
        return lambda call: handler(call.with_metadata({**call.metadata, "tenant": "north"}))

    async with rpcfw.serve(Invoices(), middleware=[memory_cache()], protocols=[Grpc()]) as server:
        url = str(server.endpoint).replace("tcp", scheme)
        async with rpcfw.connect(url) as client:
            await assert_rejected(client.stub(Invoices).with_options(metadata={":key": BINARY}).count())
        async with rpcfw.connect(url, middleware=[IdempotencyKeys(), choose]) as client:
            await assert_rejected(client.stub(Invoices).count())
        async with rpcfw.connect(url, middleware=[IdempotencyKeys(), repeat]) as client:
            assert await client.stub(Invoices).create() == "north 1"


@both_protocols
@pytest.mark.parametrize("gateway_scheme", ["tcp", "grpc"])
async def test_a_key_that_a_handler_forwards_keeps_its_origin(scheme, gateway_scheme):
    @rpcfw.service
    class Gateway:
        async def count(self) -> int:
            key = rpcfw.current_call().metadata[":key"]
            run = await stub(key).count()
            assert await stub(key).count() == run
            return run

        async def count_with_own_key(self) -> int:
            return await stub(HASH).count()

    cache = memory_cache(scope=lambda call: None)
    async with (
        serving(memory_cache(), scheme=scheme) as stub,
        rpcfw.serve(Gateway(), middleware=[cache], protocols=[Grpc()]) as server,
        rpcfw.connect(
            str(server.endpoint).replace("tcp", gateway_scheme), middleware=[IdempotencyKeys()]
        ) as client,
    ):
        gateway = client.stub(Gateway)
        assert [await gateway.count() for _ in range(3)] == [1, 2, 3]
        for chosen in (BINARY, HASH):
            with pytest.raises(RpcError):
                await gateway.with_options(metadata={":key": chosen}).count()
        with pytest.raises(RpcError):
            await gateway.count_with_own_key()
        assert await stub().count() == 4


async def test_an_http_caller_is_told_to_send_a_uuid():
    http = Http()
    async with (
        rpcfw.serve(Invoices(), middleware=[memory_cache()], protocols=[http]),
        httpx.AsyncClient(base_url=http.endpoints[0], trust_env=False) as web,
    ):
        rejected = await web.post("/Invoices/count", headers={"Idempotency-Key": HASH})
        accepted = await web.post("/Invoices/count", headers={"Idempotency-Key": RANDOM})
    assert (rejected.status_code, accepted.json()) == (400, 1)
    assert "send a random UUID" in rejected.text


async def test_a_user_can_choose_any_key_unless_a_dependency_may_select_a_tenant():
    login = Login(StaticTokens({name: rpcfw.Principal(name) for name in ("ada", "bob")}))
    async with serving(login, memory_cache()) as stub:
        runs = [await stub("a", authorization=f"Bearer {name}").count() for name in ("ada", "bob", "ada")]
        assert runs == [1, 2, 1]
        await assert_rejected(stub("a", **ADA).create())
        assert await stub(RANDOM, **ADA).create() == "None 3"


async def test_a_scope_allows_any_key_and_separates_tenants():
    async with serving(memory_cache(scope=tenant_of)) as stub:
        invoices = [await stub("a", tenant=name).create() for name in ("north", "south", "north")]
    assert invoices == ["north 1", "south 2", "north 1"]


async def test_the_scope_for_one_tenant_finds_the_records_from_before_it_was_added():
    store = MemoryIdempotencyStore()
    for scope in (None, lambda call: None):
        async with serving(IdempotencyCache(store=store, scope=scope)) as stub:
            if scope:
                await stub().count()  # so that another run would return 2
            assert await stub(RANDOM).count() == 1


async def test_an_idempotent_method_runs_instead_of_rejecting_a_key():
    async with serving(memory_cache()) as stub:
        assert [await stub("a", tenant=name).show() for name in ("north", "south")] == ["north", "south"]


async def test_a_stream_that_may_not_run_twice_rejects_a_chosen_key():
    async with serving(memory_cache()) as stub:
        with pytest.raises(RpcError, match=r"FAILED_PRECONDITION.*streams do not support") as raised:
            [run async for run in stub(RANDOM).send_all()]
        assert raised.value.executed is False
        assert [runs async for runs in stub(RANDOM).watch()] == [0]
        without_key = stub(RANDOM).with_options(metadata={":key": None})
        assert [run async for run in without_key.send_all()] == [1]


async def test_the_custom_store_of_the_manual_replays_results_and_errors_after_a_restart(tmp_path):
    (block,) = [each for each in blocks_of(ROOT / "docs/reference/retries.md") if "SqliteStore" in each.text]
    names = {}
    exec(block.text, names)
    for _ in range(2):
        store = names["SqliteStore"](tmp_path / "outcomes.db")
        with contextlib.closing(store.db):
            async with serving(IdempotencyCache(store=store)) as stub:
                with pytest.raises(Declined) as raised:
                    await stub(RANDOM).decline()
                assert (raised.value.run, await stub(RANDOM).count()) == (1, 2)
                await stub().count()
                assert await stub(RANDOM).count() == 2


def generated(number):
    return keyed(number.to_bytes(16))


def small_cache(**limits):
    """Return a handler whose cache holds the outcome of one first attempt."""
    return memory_cache(max_entries=2, scope=lambda call: None, **limits)(Fleet(a=counted()))


@virtual_time
async def test_an_evicted_key_does_not_run_again_until_it_expires():
    handler = small_cache()
    await handler(keyed("order"))
    await handler(generated(1))
    await asyncio.sleep(599)
    error = await outcome(handler, keyed("order"))
    assert (error.code, error.details) == (Code.ABORTED, {"outcome": "unknown"})
    await asyncio.sleep(61)
    assert await handler(keyed("order")) == "run 3"


@virtual_time
async def test_a_cache_that_cannot_remember_more_keys_only_rejects_new_chosen_ones(caplog):
    handler = small_cache(max_bytes=8 * 150)
    for number in range(151):
        await handler(keyed(str(number)))
    error = await outcome(handler, keyed("new"))
    assert (error.code, error.executed) == (Code.RESOURCE_EXHAUSTED, False)
    assert "increase the cache's max_bytes" in caplog.text
    assert await handler(keyed("150")) == "run 151"
    assert await handler(generated(1)) == "run 152"
    for number in range(151):
        assert (await outcome(handler, keyed(str(number)))).code is Code.ABORTED
    await asyncio.sleep(660)
    assert await handler(keyed("new")) == "run 153"


@both_protocols
async def test_generated_keys_and_idempotent_methods_do_not_fill_the_cache(scheme):
    async with serving(memory_cache(max_entries=2, max_bytes=1000), scheme=scheme) as stub:
        for _ in range(130):
            await stub().count()
            await stub(str(uuid.uuid4())).show()
        assert await stub(RANDOM).count() == 131
