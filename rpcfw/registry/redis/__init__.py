"""A registry backed by Redis.

The `store` module registers servers, `watch` tracks changes, and `scripts` defines the key layout. Changes are
announced on a pub/sub channel. Requires the `rpcfw[redis]` extra, whose dependencies are imported when the first
registry is created. Redis Cluster is not supported, because the scripts use keys from several hash slots.
"""

from __future__ import annotations  # `inspect.signature` would fail on the names under TYPE_CHECKING

import asyncio
import functools
import random
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING
from urllib.parse import SplitResult, urlencode, urlunsplit

from rpcfw._core.endpoint import without_password
from rpcfw._core.runtime.rng import new_rng
from rpcfw._core.text.logs import get_logger
from rpcfw.errors import Code, RpcError
from rpcfw.registry.lease_keeper import LeaseKeeper
from rpcfw.registry.registration import Registration
from rpcfw.registry.remote import (
    LEASE_S,
    TIMEOUT_S,
    Problems,
    StoreUnavailable,
    Tasks,
    seconds,
    split_options,
    store_backoff,
)
from rpcfw.registry.snapshots import SnapshotHub
from rpcfw.registry.store_connection import TLS_OPTIONS, tls_context

if TYPE_CHECKING:
    from rpcfw.registry.redis.store import RedisServer
    from rpcfw.registry.redis.watch import RedisFollower

log = get_logger("rpcfw.registry")

_TLS: dict[str, str] = dict(zip(TLS_OPTIONS, ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile"), strict=True))
"""Maps the TLS options to their redis-py names."""
_SENTINEL = ("sentinel", "sentinel_user", "sentinel_password")
CONNECTION_OPTIONS = frozenset({"timeout_s", "protocol", *_TLS, *_SENTINEL})
_OPTIONS = CONNECTION_OPTIONS | {"lease_s", "prefix"}
_LISTENER = object()
"""The key of the task that receives change notifications. The other keys are service names."""


class RedisRegistry:
    """A registry that stores registrations in Redis 6 or later, or in Redis 5 if the URL has `protocol=2`.

    Args:
        url: A redis-py URL such as `redis://user:password@host:port/0`, or `rediss://` for TLS. With the
            `sentinel=NAME` option, the hosts are Sentinels that monitor the primary NAME. Their credentials go in
            `sentinel_user` and `sentinel_password`.
        prefix: The prefix for all keys.
        lease_s: How long a registration remains after its server dies, in seconds.
        timeout_s: The timeout for `register()` and `services()`.

    Attributes:
        problem: The current connection or permission error, or an empty string.

    Raises:
        ValueError: If the URL is invalid.
        ImportError: If redis-py is not installed.
    """

    def __init__(
        self, url: str, *, prefix: str = "rpcfw", lease_s: float = LEASE_S, timeout_s: float = TIMEOUT_S
    ) -> None:
        self.problem = ""
        self._prefix = prefix or "rpcfw"
        self._lease_s = lease_s
        self._timeout_s = timeout_s
        self._server = open_server(url, self._prefix, timeout_s, "the Redis registry")
        self._hub = SnapshotHub(first=self._first_watcher, last=self._last_watcher)
        self._problems = Problems(functools.partial(setattr, self, "problem"))
        self._followers: dict[str, RedisFollower] = {}
        self._tasks = Tasks()
        self._sentinel_tasks: list[asyncio.Task[None]] = []
        self._lease_keeper: LeaseKeeper | None = None

    @classmethod
    def from_url(cls, url: str) -> RedisRegistry:
        """Create a registry from a URL like `redis://host:port/0?lease_s=10&timeout_s=5&prefix=rpcfw`.

        The Sentinel options are the same as for the constructor. With `rediss://`, you can pass file paths in `ca`,
        `cert` and `key`.

        Raises:
            ValueError: If the URL is invalid.
        """
        scheme = "rediss" if url.startswith("rediss:") else "redis"
        parts, options = split_options(url, scheme, _OPTIONS)
        return cls(
            client_url(url, parts, options),
            prefix=options.get("prefix", "rpcfw"),
            lease_s=seconds(url, "lease_s", options.get("lease_s", str(LEASE_S))),
            timeout_s=seconds(url, "timeout_s", options.get("timeout_s", str(TIMEOUT_S))),
        )

    def register(self, registration: Registration) -> AbstractAsyncContextManager[None]:
        """Register a service for the duration of an `async with` block. See `Registry.register`."""
        if self._lease_keeper is None:
            from rpcfw.registry.redis.store import RedisLeaseStore

            rng = new_rng()
            self._lease_keeper = LeaseKeeper(
                RedisLeaseStore(
                    self._server,
                    self._prefix,
                    self._lease_s,
                    rng,
                    report=lambda problem: self._problems.report("publishing changes", problem),
                ),
                lease_s=self._lease_s,
                timeout_s=self._timeout_s,
                report=lambda problem: self._problems.report("registrations", problem),
                rng=rng,
            )
        return self._register(self._lease_keeper, registration)

    @asynccontextmanager
    async def _register(self, keeper: LeaseKeeper, registration: Registration) -> AsyncIterator[None]:
        # This starts tasks, so it is deferred until the block is entered, when an event loop is certain to be running.
        self._follow_sentinels()
        async with keeper.register(registration):
            yield

    def watch(self, service: str) -> AsyncGenerator[frozenset[Registration]]:
        """Yield a service's registrations whenever they change. Watchers of a service share one polling task."""
        return self._hub.watch(service)

    async def services(self) -> frozenset[str]:
        """Return the names of all registered services, or raise `RpcError` with `UNAVAILABLE`."""
        try:
            return await self._server.services()
        except StoreUnavailable as error:
            raise RpcError(Code.UNAVAILABLE, str(error)) from error

    async def close(self) -> None:
        """Close the registry, removing this process's registrations if Redis is reachable."""
        if self._lease_keeper is not None:
            await self._lease_keeper.close()
        self._hub.close()
        await self._tasks.close(*self._sentinel_tasks)
        self._followers.clear()
        await self._server.close()

    def _follow_sentinels(self) -> None:
        if not self._sentinel_tasks and not self._hub.closed:
            self._sentinel_tasks = self._server.follow_sentinels(self._failed_over, new_rng())

    def _failed_over(self) -> None:
        """Handle a Redis failover by subscribing to the new primary and reloading the registrations.

        Registrations that were only written to the old primary are restored.
        """
        if self._hub.closed:
            return
        if _LISTENER in self._tasks:
            self._start_listener(new_rng())
        for follower in self._followers.values():
            follower.failed_over()
        if self._lease_keeper is not None:
            self._lease_keeper.renew_now()

    # ------------------------------------------------------------------------------------ watched services

    def _first_watcher(self, service: str) -> None:
        from rpcfw.registry.redis.watch import RedisFollower

        follower = self._followers[service] = RedisFollower(
            self._server,
            service,
            grace_s=self._lease_s,
            publish=lambda registrations: self._hub.publish(service, registrations),
        )
        report = functools.partial(self._problems.report, service)
        rng = new_rng()
        self._tasks.start(service, lambda: follower.run(report, rng), f"rpcfw watch of {service}", report)
        self._follow_sentinels()
        if _LISTENER not in self._tasks:
            self._start_listener(rng)

    def _last_watcher(self, service: str) -> None:
        self._followers.pop(service, None)
        self._tasks.stop(service)
        if not self._followers:
            self._tasks.stop(_LISTENER)
            self._problems.report("receiving changes", "")
        self._problems.report(service, "")

    def _start_listener(self, rng: random.Random) -> None:
        report = functools.partial(self._problems.report, "receiving changes")
        self._tasks.start(_LISTENER, lambda: self._listen(rng), "rpcfw changes in redis", report)

    async def _listen(self, rng: random.Random) -> None:
        """Listen for change notifications and wake the `RedisFollower` of each changed service.

        If the subscription fails, followers still see changes by polling.
        """
        from rpcfw.registry.redis.errors import PermissionMissing

        backoff = store_backoff(rng)
        while True:
            try:
                async with self._server.changes() as changes:
                    while True:
                        # The name is empty when the subscription starts. That wakes all followers,
                        # which may have missed changes.
                        service = await changes.next()
                        self._problems.report("receiving changes", "")
                        backoff.reset()
                        self._wake(service)
            except PermissionMissing as forbidden:
                self._problems.report(
                    "receiving changes", f"{forbidden}; falling back to polling, so updates are delayed"
                )
            except StoreUnavailable as error:
                log.debug("the subscription to changes ended: %s", error)
                self._wake()  # the followers check whether Redis is reachable
            await asyncio.sleep(backoff.next_s())

    def _wake(self, service: str = "") -> None:
        """Make the watchers of one service, or of all services, reload their registrations from Redis immediately."""
        for watched, follower in self._followers.items():
            if service in ("", watched):
                follower.wake()


def client_url(url: str, parts: SplitResult, options: dict[str, str]) -> str:
    """Convert the parts of a URL to a URL for redis-py, or raise `ValueError` if they are invalid."""
    scheme = parts.scheme
    shown = without_password(url)
    database = parts.path.strip("/")
    if database and not (database.isascii() and database.isdigit()):
        raise ValueError(f"{shown!r}: the path must be a database number, as in redis://127.0.0.1:6379/0")
    if scheme == "redis" and (tls := [name for name in _TLS if name in options]):
        raise ValueError(f"{shown!r}: {tls[0]} requires TLS; use the rediss:// scheme")
    if scheme == "rediss":
        # Check the files now: redis-py only reads them when it connects, and its errors do not name them.
        tls_context(url, options)
    if "sentinel" not in options and (orphans := [name for name in _SENTINEL if name in options]):
        raise ValueError(
            f"{shown!r}: {orphans[0]} requires Sentinel; add sentinel=NAME with the name of the primary"
        )
    if "sentinel" not in options and "," in parts.netloc.rpartition("@")[2]:
        raise ValueError(
            f"{shown!r}: multiple hosts require Sentinel; add sentinel=NAME with the name of the primary"
        )
    if options.get("protocol", "2") != "2":
        raise ValueError(f"{shown!r}: protocol must be 2; omit it to use the default of redis-py")
    forwarded = (*_TLS, *_SENTINEL, "protocol")
    query = {_TLS.get(name, name): options[name] for name in forwarded if name in options}
    return urlunsplit((scheme, parts.netloc or "127.0.0.1", parts.path, urlencode(query), ""))


def open_server(url: str, prefix: str, timeout_s: float, feature: str) -> RedisServer:
    """Create a connection that opens on first use, or raise an `ImportError` that names `feature`."""
    try:
        from rpcfw.registry.redis.store import RedisServer
    except ModuleNotFoundError as error:
        raise ImportError(
            f"{feature} requires {error.name}; install it with: pip install 'rpcfw[redis]'"
        ) from error
    return RedisServer(url, prefix=prefix, timeout_s=timeout_s)
