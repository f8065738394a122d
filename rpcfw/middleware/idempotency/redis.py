"""An `IdempotencyStore` in Redis. redis-py is imported when the first store is created.

The server that runs a call owns its key, and renews a lease on it. Duplicates on other servers poll for the outcome.
A lease only decides whether duplicates keep waiting. Unlike in AWS Lambda Powertools, its expiry never lets the call
run again, because the owner may have finished its work or may only be paused.
"""

import asyncio
import contextlib
import functools
import math
from collections.abc import AsyncGenerator
from hashlib import blake2b
from typing import Any

from rpcfw._core.interface import MethodSpec
from rpcfw._core.runtime.backoff import Backoff
from rpcfw._core.runtime.rng import new_rng
from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.repeats import counting_repeats
from rpcfw.errors import Code, RpcError
from rpcfw.middleware.idempotency import redis_records as records
from rpcfw.middleware.idempotency.outcome import Outcome
from rpcfw.middleware.idempotency.store import MARGIN_S
from rpcfw.registry.remote import (
    LEASE_S,
    TIMEOUT_S,
    StoreUnavailable,
    end_all,
    seconds,
    split_options,
    store_backoff,
)

logger = get_logger("rpcfw")

_FIRST_POLL_S, _MAX_POLL_S = 0.005, 0.25
_WRITE_WAIT_S = 1.0
"""How long a reply or a shutdown waits for an outcome to be written."""
_MAX_RELEASES = 1000
"""Limits the background work for calls that are rejected during an outage."""
_WHY_UNKNOWN = {
    b"abandoned": "the server that ran it has stopped responding",
    b"lost": "its record may have expired or been lost by Redis",
    b"newer": "its record has a newer format; upgrade rpcfw on this server",
}


class RedisIdempotencyStore:
    """An `IdempotencyStore` that workers and servers share through Redis. Requires the `rpcfw[redis]` extra.

    Args:
        url: A URL such as `redis://host:6379/0?timeout_s=5`, with the TLS and Sentinel options of the Redis registry.
        keep_s: How long to keep an outcome, in seconds. Must be at least 30.
        lease_s: How long duplicates wait for a server that has stopped responding, in seconds.
        prefix: The prefix for all keys in Redis.

    Example:
        ```python
        IdempotencyCache(store=RedisIdempotencyStore("redis://127.0.0.1:6379/0"))
        ```
    """

    def __init__(
        self, url: str, *, keep_s: float = 600.0, lease_s: float = LEASE_S, prefix: str = "rpcfw"
    ) -> None:
        from rpcfw.registry.redis import CONNECTION_OPTIONS, client_url, open_server

        if not (MARGIN_S <= keep_s < math.inf and 0 < lease_s <= keep_s):
            raise ValueError(
                f"keep_s must be finite and at least {MARGIN_S:g} seconds, and lease_s must be positive and at most "
                f"keep_s, got {keep_s=} and {lease_s=}"
            )
        scheme = "rediss" if url.startswith("rediss:") else "redis"
        parts, options = split_options(url, scheme, CONNECTION_OPTIONS)
        host = parts.netloc.rpartition("@")[2]
        database = parts.path.strip("/") or "0"
        place = host, database, options.get("sentinel"), prefix
        # The store's ID depends only on its location. It need not change if Redis loses data, which `begin` detects.
        self.memory = blake2b(repr(place).encode(), digest_size=8).hexdigest()
        self._keep_s = keep_s
        self._lease_s = lease_s
        self._prefix = f"{prefix}:idempotency"
        self._timeout_s = seconds(url, "timeout_s", options.get("timeout_s", str(TIMEOUT_S)))
        address = client_url(url, parts, options)
        self._open = functools.partial(open_server, address, prefix, self._timeout_s, type(self).__name__)
        self._server = self._open()
        self._reserved: dict[bytes, tuple[str, asyncio.Task[None]]] = {}  # key -> token, lease renewal
        self._writes: set[asyncio.Task[None]] = set()
        self._users = 0
        self._is_failing = False
        self._complete_since: int | None = None  # Redis's time since which no record can have been lost

    @contextlib.asynccontextmanager
    async def server_lifespan(self) -> AsyncGenerator[None]:
        """Monitor Redis while a server runs, then disconnect. Raise ValueError if Redis is configured to evict keys."""
        self._users += 1
        tasks = self._server.follow_sentinels(lambda: None, new_rng())
        try:
            if problem := await self._check():
                raise ValueError(problem)
            tasks.append(asyncio.create_task(self._monitor(), name="rpcfw idempotency monitor"))
            yield
        finally:
            try:
                if self._writes:
                    await asyncio.wait(self._writes, timeout=_WRITE_WAIT_S)
            finally:
                await end_all(tasks)
                self._users -= 1
                if not self._users:
                    reserved, self._reserved = self._reserved, {}
                    server, self._server = self._server, self._open()  # a later server may use another loop
                    await end_all([*self._writes, *(task for _, task in reserved.values())])
                    await server.close()

    async def begin(self, key: bytes, method: MethodSpec, since: float | None) -> Outcome | None:
        """Reserve a key and return `None`, or return its outcome. Wait if another server is running the call."""
        token = new_rng().randbytes(16).hex()  # identifies this attempt as the owner of the key
        polls = 0
        loop = asyncio.get_running_loop()
        seen_at = ""  # Redis's time when the call was last seen running
        while True:
            # If a retry finds no record, the Lua script `BEGIN` must decide whether Redis could have lost one.
            # `age_ms` says how long ago an earlier attempt could have arrived, and is empty for a first attempt.
            # Add the timeout, because the script may run that much later.
            # `since` can be -inf, so cap the age at `keep_s`, from which on a missing record always counts as lost.
            age_ms = "" if since is None else _ms(min(loop.time() - since + self._timeout_s, self._keep_s))
            try:
                state, value = await self._run(records.BEGIN, key, token, age_ms, seen_at)
            except (StoreUnavailable, asyncio.CancelledError) as error:
                if len(self._writes) < _MAX_RELEASES:  # Redis may have reserved the key, or may do so later
                    self._write(records.RELEASE, key, token)
                if isinstance(error, asyncio.CancelledError):
                    raise
                why = "the idempotency store is unavailable"
                # If the call was seen running elsewhere, the error must not say that it did not run.
                if seen_at:
                    return Outcome.unknown(method, why)
                message = f"{method.path}: {why}; retry with the same key"
                if method.oneway:  # the caller gets no reply
                    counting_repeats(logger, method.path).warning(
                        "%s: dropped a one-way call, because %s", method.path, why
                    )
                raise RpcError(Code.UNAVAILABLE, message, executed=False) from error
            if state != b"running":
                break
            await asyncio.sleep(Backoff(_FIRST_POLL_S, _MAX_POLL_S).delay_s(polls))
            seen_at, polls = str(value), polls + 1
        if state == b"ended":
            return Outcome.decode(method, value)
        # If Redis grants a key that this process has already reserved, it has lost the record of a running call.
        if state != b"reserved" or key in self._reserved:
            return Outcome.unknown(method, _WHY_UNKNOWN.get(state, _WHY_UNKNOWN[b"lost"]))
        self._reserved[key] = token, loop.create_task(self._renew(key, token), name="rpcfw idempotency lease")
        return None

    async def finish(self, key: bytes, method: MethodSpec, outcome: Outcome) -> None:
        """Store the outcome for a reserved key. If Redis is unavailable, keep trying in the background."""
        await self._end(records.FINISH, key, outcome.encode(method))

    async def forget(self, key: bytes, method: MethodSpec) -> None:
        """Release a reserved key without storing an outcome."""
        await self._end(records.RELEASE, key)

    async def _end(self, script: str, key: bytes, *values: bytes) -> None:
        token, renewal = self._reserved.pop(key)
        renewal.cancel()
        await asyncio.wait((renewal, self._write(script, key, token, *values)), timeout=_WRITE_WAIT_S)

    async def _renew(self, key: bytes, token: str) -> None:
        while key in self._reserved:
            # Renew three times per lease, so that the lease survives one failed renewal.
            await asyncio.sleep(self._lease_s / 3)
            with contextlib.suppress(StoreUnavailable):
                await self._run(records.RENEW, key, token)

    def _write(self, script: str, key: bytes, token: str, *values: bytes) -> asyncio.Task[None]:
        """Start a write that outlives its call, and is retried for up to `keep_s`."""

        async def write() -> None:
            backoff, ends_at = store_backoff(new_rng()), loop.time() + self._keep_s
            while loop.time() < ends_at:
                with contextlib.suppress(StoreUnavailable):
                    await self._run(script, key, token, *values)
                    return
                await asyncio.sleep(backoff.next_s())

        loop = asyncio.get_running_loop()
        task = loop.create_task(write(), name="rpcfw idempotency write")
        self._writes.add(task)
        task.add_done_callback(self._writes.discard)
        return task

    async def _run(self, script: str, key: bytes = b"", token: str = "", *values: str | bytes) -> Any:
        """Run a script within `timeout_s`, including the wait for a connection and one retry."""
        keys = self._prefix, f"{self._prefix}:{key.hex()}"
        arguments = token, _ms(self._lease_s), _ms(self._keep_s), *values
        try:
            async with asyncio.timeout(self._timeout_s):
                try:
                    result = await self._server.run(script, keys, *arguments)
                except StoreUnavailable:
                    # The connection may be stale, for example after a failover. Every script is safe to repeat.
                    result = await self._server.run(script, keys, *arguments)
        except (StoreUnavailable, TimeoutError) as error:
            problem = str(error) or "redis did not respond in time"
            if not self._is_failing:
                # An overloaded server alternates between failures and replies, so this can still repeat.
                counting_repeats(logger, self._prefix, error).warning(
                    "the idempotency store is unavailable: %s", problem
                )
            self._is_failing = True
            raise StoreUnavailable(problem) from error
        self._is_failing = False
        return result

    async def _monitor(self) -> None:
        while True:
            await asyncio.sleep(self._lease_s)
            if problem := await self._check():
                logger.error("%s", problem)

    async def _check(self) -> str:
        """Log a possible loss of records, and return an error message if Redis is configured to evict keys."""
        with contextlib.suppress(StoreUnavailable):
            since, policy = await self._run(records.CHECK)
            if self._complete_since not in (None, since):
                logger.warning(
                    "Redis may have lost idempotency records in a restart, failover, flush or eviction; "
                    "a new call with a lost key runs again"
                )
            self._complete_since = since
            if policy and policy != b"noeviction":
                return (
                    f"Redis has maxmemory-policy {policy.decode()}, so it can evict idempotency records and let "
                    "calls run twice; set maxmemory-policy to noeviction"
                )
        return ""


def _ms(duration_s: float) -> str:
    return str(math.ceil(duration_s * 1000))
