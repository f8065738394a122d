"""The contract of `IdempotencyStore`, and the failures that only a shared store has."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any
from unittest import mock

import msgspec
import pytest
from redis.asyncio import Redis as Client

import rpcfw
from rpcfw import Code, Origin, RpcError
from rpcfw.middleware import IdempotencyCache, MemoryIdempotencyStore, Outcome, RedisIdempotencyStore
from rpcfw.middleware.idempotency import redis_records as records
from rpcfw.registry.redis.errors import COMMANDS
from rpcfw.registry.remote import StoreUnavailable
from tests.middleware.fleet import METHODS, Gone, answers, outcome
from tests.middleware.test_idempotency_cache import Shelf, counted, keyed
from tests.registry.servers import Redis, Relay, owned
from tests.stored.test_idempotency import RECORD_1
from tests.support.one_tenant import one_tenant_cache
from tests.support.virtual_time import now, virtual_time

PLACE = METHODS["place"]
DONE = Outcome(b"\xa4done", digest=b"digest")
EPOCH, RECORD = "rpcfw:idempotency", "rpcfw:idempotency:6b"


class Site:
    """An empty Redis that has been running for a long time, and the stores that use it."""

    def __init__(self, server: Redis, stack: contextlib.AsyncExitStack) -> None:
        self.server, self._stack = server, stack
        self.url = f"redis://127.0.0.1:{server.port}"

    async def command(self, *words: Any) -> Any:
        client: Any = Client.from_url(self.url, protocol=2)
        async with client:
            return await client.execute_command(*words)

    async def store(self, url: str = "", **options: Any) -> Any:
        store = RedisIdempotencyStore(url or self.url, **options)
        await self._stack.enter_async_context(store.server_lifespan())
        await self.command("HSET", EPOCH, "since", 0)
        store._complete_since = 0
        return store

    async def relayed(self, **options: Any) -> tuple[Any, Relay]:
        relay = Relay(self.server.port)
        await relay.open()
        self._stack.push_async_callback(relay.cut)
        return await self.store(f"redis://127.0.0.1:{relay.port}", **options), relay


@pytest.fixture(scope="module")
def server() -> Iterator[Redis]:
    with owned(Redis()) as server:
        yield server


@pytest.fixture
async def site(server: Redis) -> AsyncIterator[Site]:
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(server.kill)
        yield Site(server, stack)


@pytest.fixture
async def redis(site: Site) -> Site:
    await site.server.start()
    return site


@pytest.fixture(params=["memory", pytest.param("redis", marks=pytest.mark.integration)])
async def stores(request: pytest.FixtureRequest, site: Site) -> list[Any]:
    """Return two stores with the same contents."""
    if request.param == "memory":
        return [MemoryIdempotencyStore()] * 2
    await site.server.start()
    return [await site.store(), await site.store()]


def is_unknown(found: Any) -> bool:
    return found is not None and getattr(found.error, "details", None) == {"outcome": "unknown"}


def just_now() -> float:
    return asyncio.get_running_loop().time() - 30


async def until(condition: Callable[[], Awaitable[Any]]) -> None:
    async with asyncio.timeout(30):
        while True:
            if await condition():
                return
            await asyncio.sleep(0.01)


async def waiting(store: Any) -> asyncio.Task[Any]:
    """Start a duplicate, and return once it has seen the call running."""
    run, answered = store._run, asyncio.Event()

    async def observed(*arguments: Any) -> Any:
        result = await run(*arguments)
        answered.set()
        return result

    store._run = observed
    task = asyncio.create_task(store.begin(b"k", PLACE, None))
    await answered.wait()
    assert not task.done()
    return task


# The contract


async def test_one_of_many_concurrent_duplicates_reserves_the_key(stores: list[Any]) -> None:
    async def attempt(store: Any) -> Any:
        if (found := await store.begin(b"k", PLACE, None)) is None:
            await asyncio.sleep(0)
            await store.finish(b"k", PLACE, DONE)
        return found

    found = await asyncio.gather(*map(attempt, stores * 20))
    assert found.count(None) == 1
    assert all(each in (None, DONE) or is_unknown(each) for each in found)
    assert stores[0].memory == stores[1].memory
    assert await stores[1].begin(b"k", PLACE, -math.inf) == DONE
    assert await stores[1].begin(b"k\0\xff", PLACE, None) is None


class LongGone(Gone):
    pass


async def test_errors_keep_their_class_and_fields(stores: list[Any]) -> None:
    downstream = RpcError(Code.UNAVAILABLE, "tcp://internal:1", origin=Origin.CONNECTION)
    downstream.names_nodes = True
    own = RpcError(Code.NOT_FOUND, "none", {"a": [1, b"x", None]}, executed=True)
    for number, error in enumerate((Gone(7), LongGone(8), own, downstream)):
        key = bytes([number])
        await stores[0].begin(key, PLACE, None)
        await stores[0].finish(key, PLACE, Outcome(error=error, digest=b"d"))
        found = await stores[1].begin(key, PLACE, None)
        assert isinstance(error, type(found.error))
        assert (vars(found.error), found.digest) == (vars(error), b"d")


async def test_a_released_key_can_be_reserved_again(stores: list[Any]) -> None:
    for store in stores * 2:
        assert await store.begin(b"k", PLACE, None) is None
        await store.forget(b"k", PLACE)


async def test_a_retry_runs_if_its_first_attempt_never_arrived(stores: list[Any]) -> None:
    assert await stores[0].begin(b"k", PLACE, just_now()) is None


async def test_caches_share_results_and_reject_other_arguments(stores: list[Any]) -> None:
    act = counted()
    one, two = (one_tenant_cache(store=store)(act) for store in stores)
    assert await one(keyed("k")) == await two(keyed("k")) == "run 1"
    error = await outcome(two, msgspec.structs.replace(keyed("k"), arguments=(2,)))
    assert error.code is Code.INVALID_ARGUMENT


# The cache on a store that suspends


@virtual_time
async def test_a_call_with_other_arguments_does_not_get_a_true_duplicate_rejected() -> None:
    handler = one_tenant_cache(store=Shelf())(counted())
    await handler(keyed("k"))
    other = msgspec.structs.replace(keyed("k"), arguments=(2,))
    wrong, right = await asyncio.gather(outcome(handler, other), outcome(handler, keyed("k")))
    assert (wrong.code, right) == (Code.INVALID_ARGUMENT, "run 1")


@virtual_time
async def test_background_work_starts_if_the_caller_leaves_while_the_result_is_being_stored() -> None:
    started = asyncio.Event()
    context = rpcfw.ServerContext(cancelled=True)
    context.pending_work().starts.append(started.set)
    handler = one_tenant_cache(store=Shelf())(answers("done"))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(handler(keyed("k", server_context=context)), 0.015)
    assert started.is_set()


@virtual_time
async def test_a_result_of_another_version_of_the_method_is_an_unknown_outcome() -> None:
    shelf = Shelf()
    handler = one_tenant_cache(store=shelf)(counted())
    await handler(keyed("k"))
    shelf.outcomes = dict.fromkeys(shelf.outcomes, Outcome(b"\x01"))
    assert (await outcome(handler, keyed("k"))).details == {"outcome": "unknown"}


# Redis


@pytest.mark.parametrize("released", [False, True])
async def test_a_duplicate_waits_for_the_owner(redis: Site, released: bool) -> None:
    owner, other = await redis.store(), await redis.store()
    await owner.begin(b"k", PLACE, None)
    duplicate = await waiting(other)
    await (owner.forget(b"k", PLACE) if released else owner.finish(b"k", PLACE, DONE))
    assert await duplicate == (None if released else DONE)
    assert 0 < await redis.command("TTL", RECORD) <= 610


async def test_a_silent_owner_is_never_replaced_and_can_still_finish(redis: Site) -> None:
    (owner, relay), other = await redis.relayed(lease_s=0.1), await redis.store()
    await owner.begin(b"k", PLACE, None)
    await relay.cut()
    assert is_unknown(await other.begin(b"k", PLACE, None))
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(0.05):
            await owner.finish(b"k", PLACE, DONE)
    await relay.open()
    await until(lambda: redis.command("HEXISTS", RECORD, "outcome"))
    assert await other.begin(b"k", PLACE, None) == DONE


async def test_an_owner_renews_its_lease_and_restores_a_lost_record(redis: Site) -> None:
    await (await redis.store(lease_s=0.1)).begin(b"k", PLACE, None)
    await redis.command("HDEL", RECORD, "lease")
    await until(lambda: redis.command("HEXISTS", RECORD, "lease"))
    await redis.command("FLUSHALL")
    await until(lambda: redis.command("HEXISTS", RECORD, "owner"))


@pytest.mark.parametrize("fault", ["one reply lost", "all replies lost", "request delayed", "cancelled"])
async def test_an_unconfirmed_reservation_does_not_block_the_key(redis: Site, fault: str) -> None:
    store, other = await redis.store(), await redis.store()
    run = store._server.run
    sent: list[Any] = []

    async def faulty(*request: Any) -> Any:
        if request[0] != records.BEGIN or (sent and fault == "one reply lost"):
            return await run(*request)
        sent.append(request)
        if fault != "request delayed":
            await run(*request)
        raise asyncio.CancelledError if fault == "cancelled" else StoreUnavailable("lost")

    store._server.run = faulty
    if fault == "one reply lost":
        assert await store.begin(b"k", PLACE, None) is None
        return
    with pytest.raises(asyncio.CancelledError if fault == "cancelled" else RpcError):
        await store.begin(b"k", PLACE, None)
    await asyncio.gather(*store._writes)
    await run(*sent[0])
    assert await redis.command("TTL", RECORD) > 0
    assert await other.begin(b"k", PLACE, None) is None


async def test_an_outage_rejects_new_calls_until_it_ends(
    redis: Site, caplog: pytest.LogCaptureFixture
) -> None:
    store, relay = await redis.relayed()
    await (await redis.store()).begin(b"k", PLACE, None)
    duplicate = await waiting(store)
    await relay.cut()
    assert is_unknown(await duplicate)
    handler = one_tenant_cache(store=store)(counted())
    error = await outcome(handler, keyed("new"))
    assert (error.code, error.executed, "127.0.0.1" in error.message) == (Code.UNAVAILABLE, False, False)
    assert caplog.text.count("the idempotency store is unavailable") == 1
    await relay.open()
    assert await handler(keyed("new")) == "run 1"


async def test_a_silent_redis_times_out_and_does_not_prevent_startup_or_shutdown(redis: Site) -> None:
    await redis.command("CLIENT", "PAUSE", 600_000)
    store = RedisIdempotencyStore(f"{redis.url}?timeout_s=0.05")
    async with store.server_lifespan():
        with pytest.raises(RpcError, match="UNAVAILABLE"):
            await store.begin(b"k", PLACE, None)


@pytest.mark.parametrize("loss", ["restart", "old snapshot", "flush", "eviction"])
async def test_a_retry_never_runs_after_redis_lost_records(
    redis: Site, loss: str, caplog: pytest.LogCaptureFixture
) -> None:
    store = await redis.store()
    if loss == "old snapshot":
        await redis.command("SAVE")
    await store.begin(b"k", PLACE, None)
    await store.finish(b"k", PLACE, DONE)
    if loss == "flush":
        await redis.command("FLUSHALL")
    elif loss == "eviction":
        await redis.command("CONFIG", "SET", "maxmemory-policy", "volatile-lru", "maxmemory", 1)
        await redis.command("CONFIG", "SET", "maxmemory", 0)
    else:
        redis.server.kill()
        await redis.server.start()
        (redis.server.folder / "dump.rdb").unlink(missing_ok=True)
    assert is_unknown(await store.begin(b"k", PLACE, just_now()))
    assert await store.begin(b"new", PLACE, None) is None
    await store._check()
    assert "may have lost idempotency records" in caplog.text


async def test_a_waiting_duplicate_does_not_take_over_a_lost_record(redis: Site) -> None:
    await (await redis.store(lease_s=600)).begin(b"k", PLACE, None)
    duplicate = await waiting(await redis.store())
    await redis.command("FLUSHALL")
    assert is_unknown(await duplicate)


async def test_a_retry_whose_record_may_have_expired_never_runs(redis: Site) -> None:
    store = await redis.store()
    for since in (just_now() - 600, -math.inf):
        assert is_unknown(await store.begin(b"k", PLACE, since))


async def test_a_full_redis_replays_outcomes_and_rejects_new_keys(redis: Site) -> None:
    store = await redis.store()
    await store.begin(b"k", PLACE, None)
    await store.finish(b"k", PLACE, DONE)
    await redis.command("CONFIG", "SET", "maxmemory", 1)
    assert await store.begin(b"k", PLACE, None) == DONE
    with pytest.raises(RpcError, match="UNAVAILABLE"):
        await store.begin(b"new", PLACE, None)
    await redis.command("CONFIG", "SET", "maxmemory", 0)


@pytest.mark.parametrize("change", [(), ("format", "2"), ("outcome", "corrupt")])
async def test_format_1_opens_and_unreadable_records_never_run(redis: Site, change: tuple[str, ...]) -> None:
    await redis.command("HSET", *RECORD_1, *change)
    found = await (await redis.store()).begin(b"k", PLACE, None)
    assert is_unknown(found) if change else found == DONE


async def test_a_missing_permission_is_logged_with_the_fix(
    redis: Site, caplog: pytest.LogCaptureFixture
) -> None:
    await redis.command("ACL", "SETUSER", "shop", "on", ">secret", "~rpcfw:*", *COMMANDS.split())
    store = await redis.store(redis.url.replace("//", "//shop:secret@"))
    assert "ACL SETUSER NAME +info" in caplog.text
    await redis.command("ACL", "SETUSER", "shop", "+info")
    assert is_unknown(await store.begin(b"k", PLACE, just_now()))


@rpcfw.service
class Empty:
    async def ping(self) -> None:
        pass


def serve(store: RedisIdempotencyStore) -> rpcfw.Server:
    return rpcfw.serve(Empty(), listen="tcp://127.0.0.1:0", middleware=[one_tenant_cache(store=store)])


async def test_the_last_server_closes_the_store(redis: Site) -> None:
    async def is_closed() -> bool:
        return bool((await redis.command("INFO"))["connected_clients"] == 1)

    store = RedisIdempotencyStore(redis.url)
    for _ in range(2):
        async with serve(store):
            async with serve(store):
                pass
            assert not await is_closed()
        await until(is_closed)


async def test_a_server_does_not_start_if_redis_may_evict_keys(redis: Site) -> None:
    await redis.command("CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "maxmemory", "1gb")
    with pytest.raises(ValueError, match=r"allkeys-lru.*noeviction"):
        await serve(RedisIdempotencyStore(redis.url)).start()


@pytest.mark.parametrize("wrong", [{"keep_s": 29}, {"keep_s": math.inf}, {"lease_s": 0}])
def test_an_invalid_duration_is_named(wrong: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=next(iter(wrong))):
        RedisIdempotencyStore("redis://127.0.0.1", **wrong)


def test_an_error_whose_details_cannot_be_serialized_keeps_its_code() -> None:
    error = RpcError(Code.NOT_FOUND, "none", {"value": object()})
    found = Outcome.decode(PLACE, Outcome(error=error).encode(PLACE))
    assert str(found.error) == "NOT_FOUND: none"


def test_a_declared_error_that_cannot_be_serialized_is_stored_as_an_internal_error() -> None:
    error = Gone(number=object())  # type: ignore[arg-type]
    found = Outcome.decode(PLACE, Outcome(error=error).encode(PLACE))
    assert str(found.error).startswith(f"INTERNAL: {PLACE.path} failed with Gone")


async def test_first_attempts_use_half_of_max_bytes() -> None:
    store = MemoryIdempotencyStore(max_bytes=1_250_000)
    for number in range(100):
        await store.begin(key := bytes([number]), PLACE, None)
        await store.finish(key, PLACE, Outcome(bytes(50_000)))
    assert len(store) == 12


@virtual_time
async def test_redis_is_checked_once_in_each_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    store, checks = RedisIdempotencyStore("redis://127.0.0.1", lease_s=0.5), []

    async def check() -> str:
        checks.append(now())
        await asyncio.sleep(0.25)
        return ""

    monkeypatch.setattr(store, "_check", check)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(store._monitor(), 1.6)
    assert checks == [0.5, 1.25]


@pytest.mark.parametrize("limits", [{}, {"keep_s": 60}, {"max_entries": 8, "max_bytes": 4000}])
def test_a_cache_passes_only_the_given_limits_to_its_default_store(limits: dict[str, int]) -> None:
    with mock.patch("rpcfw.middleware.idempotency.cache.MemoryIdempotencyStore") as store:
        IdempotencyCache(**limits)
    store.assert_called_once_with(**limits)
