"""The registry's connection to Redis: script execution, change subscriptions and the `LeaseStore`.

Every failure raises `StoreUnavailable` with a message that names the server and the cause. Requires redis-py, whose own
retries are disabled because the callers retry failed requests.

If the Sentinel user may not subscribe to `+switch-master`, rpcfw polls for a failover every two seconds.
"""

import asyncio
import contextlib
import functools
import random
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from typing import Any, cast

import msgpack
from redis.asyncio import Redis
from redis.exceptions import RedisError

from rpcfw._core.runtime.backoff import Backoff
from rpcfw._core.runtime.untraced import untraced
from rpcfw.registry.redis.client import open_clients
from rpcfw.registry.redis.errors import forbidden, is_read_only, unavailable
from rpcfw.registry.redis.scripts import PUT, READ, REMOVE, SERVICES, channel_of, keys_of, services_of
from rpcfw.registry.registration import MAX_REGISTRATION_BYTES, Registration
from rpcfw.registry.remote import StoreUnavailable, bytes_of, keep_running, store_backoff
from rpcfw.registry.snapshots import MAX_REGISTRATIONS

MAX_SERVICES = 20_000
SILENCE_S = 5.0
"""Idle time before the server is pinged. This is also the timeout for the ping."""
_MAX_REQUESTS = 4
"""Maximum number of concurrent requests. Each request uses its own connection."""
_OWNER_BITS = 64
_PUBLISHED = b"OK"
_FAILOVERS = "+switch-master"
"""The channel on which a Sentinel announces a new primary."""


class RedisServer:
    """A connection to a Redis server or a Sentinel-managed primary, opened on first use.

    Args:
        url: The URL, as described in `RedisRegistry`.
        prefix: The prefix for all keys.
        timeout_s: The timeout for one request.
        keys: The key pattern to suggest in permission errors, if it is not `prefix:*`.
    """

    def __init__(self, url: str, *, prefix: str, timeout_s: float, keys: str = "") -> None:
        self._keys = keys
        self._clients = open_clients(url, timeout_s)
        self._prefix = prefix
        self._timeout_s = timeout_s
        self._slots = asyncio.Semaphore(_MAX_REQUESTS)
        self._primary: object = None
        """The address that the Sentinels reported last."""
        # `run` and the configuration's `RedisSource` compare this count to detect a failover during a request.
        self._failovers = 0

    async def run(self, script: str, keys: tuple[str, ...], *arguments: str | bytes) -> Any:
        """Run a Lua script in Redis and return its result, or raise `StoreUnavailable`.

        The script must be idempotent, because it is run again if a failover occurs during the request.
        """
        async with self._slots:
            with self._translated(), untraced():
                async with asyncio.timeout(self._timeout_s):
                    try:
                        while True:
                            failovers = self._failovers
                            result = await cast(
                                Any, self._clients.redis.eval(script, len(keys), *keys, *arguments)
                            )
                            if failovers == self._failovers:
                                return result
                            # The old primary may have run the script, and its writes will be lost. Use the new one.
                            await self._disconnect()
                    except RedisError as error:
                        if is_read_only(error):
                            await self._disconnect()  # another server is the primary now
                        raise

    async def _disconnect(self) -> None:
        """Close idle connections, so that new connections query the Sentinels or resolve the host name again."""
        await self._clients.redis.connection_pool.disconnect(inuse_connections=False)

    def refusal(self, message: bytes) -> str:
        """Convert a permission error from a Lua script to a message that explains how to grant the permission."""
        return str(forbidden(self._clients.name, self._prefix, message.decode(errors="replace")))

    async def read(self, service: str) -> tuple[str, list[tuple[str, bytes, float]]]:
        """Read a service's registrations from Redis, or raise `StoreUnavailable`.

        Returns a tuple `(epoch, entries)`. `epoch` is an ID that changes if Redis loses its data, and is empty if Redis
        has no registrations. Each entry is a tuple of the address, the JSON data and the remaining lease time in
        seconds.
        """
        limit = str(MAX_REGISTRATIONS + 1)  # one more, so that `SnapshotHub` detects and logs the excess
        longest = str(MAX_REGISTRATION_BYTES + 100)  # a value also has its owner's ID before the JSON
        packed = await self.run(READ, keys_of(self._prefix, service), limit, longest)
        # Lua packs arbitrary bytes as strings. With `raw=True`, one entry with invalid UTF-8 cannot
        # fail the whole read.
        epoch, *flat = msgpack.unpackb(packed, raw=True)
        rows = zip(flat[::3], flat[1::3], flat[2::3], strict=True)
        return epoch.decode(errors="replace"), [
            (address.decode(errors="replace"), value.partition(b" ")[2], int(left_ms) / 1000)
            for address, value, left_ms in rows
        ]

    async def services(self) -> frozenset[str]:
        """Return the names of all registered services, or raise `StoreUnavailable`."""
        names = await self.run(SERVICES, (services_of(self._prefix),), str(MAX_SERVICES))
        return frozenset(name.decode(errors="replace") for name in names)

    def changes(self) -> contextlib.AbstractAsyncContextManager[Changes]:
        """Subscribe to the pub/sub channel that announces changed services, for the duration of the block.

        `StoreUnavailable` may be raised on entry or inside the block.
        """
        return self._subscription(self._clients.redis, channel_of(self._prefix))

    def follow_sentinels(
        self, failed_over: Callable[[], None], rng: random.Random
    ) -> list[asyncio.Task[None]]:
        """Start a task for each Sentinel to detect failovers.

        On a failover, the task switches to the new primary and then calls `failed_over`.

        After a planned failover, the old primary keeps its connections and accepts writes for about ten seconds, so the
        change cannot be detected from errors.
        """
        return [
            asyncio.create_task(
                keep_running(functools.partial(self._follow, sentinel, failed_over, store_backoff(rng))),
                name="rpcfw redis sentinel",
            )
            for sentinel in self._clients.sentinels
        ]

    async def _follow(self, sentinel: Redis, failed_over: Callable[[], None], backoff: Backoff) -> None:
        while True:
            with contextlib.suppress(StoreUnavailable):
                async with self._subscription(sentinel, _FAILOVERS) as messages:
                    while True:
                        await messages.next()  # also returns when the subscription begins
                        await self._check_primary(failed_over)
                        backoff.reset()
            with contextlib.suppress(StoreUnavailable):  # poll if the user is not allowed to subscribe
                await self._check_primary(failed_over)
            await asyncio.sleep(backoff.next_s())

    async def _check_primary(self, failed_over: Callable[[], None]) -> None:
        assert self._clients.find_primary is not None
        with self._translated(), untraced():
            primary = await self._clients.find_primary()
            # At the first check, compare with the address that redis-py has connected to, if any.
            before = self._primary or cast(Any, self._clients.redis.connection_pool).master_address
            self._primary = primary
            if before not in (None, primary):
                self._failovers += 1
                try:
                    await self._disconnect()
                finally:
                    failed_over()

    @contextlib.asynccontextmanager
    async def _subscription(self, client: Redis, channel: str) -> AsyncIterator[Changes]:
        pubsub = client.pubsub()
        try:
            with self._translated():
                async with asyncio.timeout(self._timeout_s):
                    await pubsub.subscribe(channel)
                yield Changes(pubsub, self._clients.name)
        finally:
            with contextlib.suppress(RedisError, OSError):
                await cast(Any, pubsub).aclose()

    async def close(self) -> None:
        """Close all connections. Safe to call more than once."""
        await self._clients.close()

    @contextlib.contextmanager
    def _translated(self) -> Iterator[None]:
        try:
            yield
        except TimeoutError:
            raise StoreUnavailable(f"redis at {self._clients.name} did not respond in time") from None
        except (RedisError, OSError) as error:
            raise unavailable(self._clients.name, self._prefix, error, self._keys) from error


class Changes:
    """A subscription to a Redis pub/sub channel."""

    def __init__(self, pubsub: Any, name: str) -> None:
        self._pubsub = pubsub
        self._name = name

    async def next(self) -> str:
        """Wait for the next pub/sub message and return it. An empty string means that the subscription has started.

        Raises `StoreUnavailable` if the connection fails.
        """
        has_pinged = False
        while True:
            message = await self._pubsub.get_message(timeout=SILENCE_S)
            if message is None:
                if has_pinged:
                    raise StoreUnavailable(f"redis at {self._name} did not respond in time")
                await self._pubsub.ping()
                has_pinged = True
                continue
            has_pinged = False
            if message["type"] == "subscribe":
                return ""
            if message["type"] == "message":
                service: str = message["data"].decode(errors="replace")
                return service


class RedisLeaseStore:
    """The `LeaseStore` for Redis. Each registration has its own lease.

    The `report` callback receives an error message if a change notification cannot be published, or an empty string on
    success.
    """

    def __init__(
        self,
        server: RedisServer,
        prefix: str,
        lease_s: float,
        rng: random.Random,
        *,
        report: Callable[[str], None],
    ) -> None:
        self._server = server
        self._report = report
        self._prefix = prefix
        self._lease_ms = str(max(1, round(lease_s * 1000)))
        self._owner = f"{rng.getrandbits(_OWNER_BITS):016x}"

    async def put(self, registration: Registration) -> None:
        """Store a registration in Redis. See `LeaseStore.put`."""
        await self._put(registration, "put")

    async def renew(self, registrations: Collection[Registration]) -> tuple[str, ...]:
        """Renew the registrations' leases and recreate any that are missing from Redis. Always returns `()`."""
        for registration in registrations:
            await self._put(registration, "renew")
        return ()

    async def remove(self, registration: Registration) -> None:
        """Remove a registration from Redis. See `LeaseStore.remove`."""
        keys = keys_of(self._prefix, registration.service)
        self._report_publishing(await self._server.run(REMOVE, keys, *self._common_arguments(registration)))

    async def end(self) -> None:
        """Do nothing, because Redis needs no cleanup once the registrations have been removed."""

    async def _put(self, registration: Registration, how: str) -> None:
        json = bytes_of(registration)
        keys = keys_of(self._prefix, registration.service)
        arguments = (*self._common_arguments(registration), json, self._lease_ms, how)
        self._report_publishing(await self._server.run(PUT, keys, *arguments))

    def _report_publishing(self, result: bytes | None) -> None:
        """Report whether a Lua script was able to publish its change notification.

        A failure is reported as an error, and a success clears that error. If `result` is `None`, the script made no
        changes and nothing is reported.
        """
        if result is not None:
            self._report("" if result == _PUBLISHED else self._server.refusal(result))

    def _common_arguments(self, registration: Registration) -> tuple[str, str, str, str]:
        channel = channel_of(self._prefix)
        return registration.endpoint.address, self._owner, registration.service, channel
