"""A registry backed by etcd, accessed through its JSON gateway.

The `lease` module registers servers, and the `watch` module tracks changes. Keys have the form
`prefix/service/address`, and values are JSON-encoded `Registration` objects, so you can inspect them with `etcdctl get
--prefix`. Requires the `rpcfw[etcd]` extra, whose dependencies are imported when the first registry is created.
"""

from __future__ import annotations  # `inspect.signature` would fail on the names under TYPE_CHECKING

import asyncio
import base64
import functools
import os
import ssl
from collections.abc import AsyncGenerator, Sequence
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING
from urllib.parse import unquote

from rpcfw._core.endpoint import without_password
from rpcfw._core.runtime.rng import new_rng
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
)
from rpcfw.registry.snapshots import SnapshotHub
from rpcfw.registry.store_connection import TLS_OPTIONS, address_with_port, tls_context

if TYPE_CHECKING:
    from rpcfw.registry.etcd.gateway import EtcdGateway

MAX_KEYS = 20_000
"""Maximum number of keys that `EtcdRegistry.services` reads in one request."""
_PORT = 2379
_OPTIONS = frozenset({"lease_s", "timeout_s", *TLS_OPTIONS})


class EtcdRegistry:
    """A registry that stores registrations in etcd 3.4 or later.

    Args:
        urls: The `http://host:port` URL of each etcd member. The client fails over to the next member on errors.
        prefix: The prefix for all keys.
        lease_s: How long a registration remains after its server dies, rounded up to whole seconds. etcd enforces a
            minimum of 1.5 election timeouts (2 seconds by default).
        timeout_s: The timeout for `register()` and `services()`.
        tls: The SSL context for `https` URLs.
        login: The username and password, if etcd requires authentication.

    Attributes:
        problem: The current connection error, or an empty string.

    Raises:
        ValueError: If a URL is invalid.
        ImportError: If aiohttp is not installed.
    """

    def __init__(
        self,
        urls: Sequence[str],
        *,
        prefix: str = "rpcfw",
        lease_s: float = LEASE_S,
        timeout_s: float = TIMEOUT_S,
        tls: ssl.SSLContext | None = None,
        login: tuple[str, str] | None = None,
    ) -> None:
        if not urls:
            raise ValueError("at least one etcd URL is required, such as http://127.0.0.1:2379")
        for url in urls:
            if not url.startswith(("http://", "https://")):
                raise ValueError(f"invalid etcd URL {url!r}; expected a URL such as http://127.0.0.1:2379")
            if tls is not None and url.startswith("http://"):
                raise ValueError(f"{without_password(url)} is not encrypted; use https://, or remove tls=")
        self.problem = ""
        self._prefix = prefix.strip("/") or "rpcfw"
        self._lease_s = lease_s
        self._timeout_s = timeout_s
        self._gateway = _gateway(urls, timeout_s, tls, login)
        self._hub = SnapshotHub(first=self._first_watcher, last=self._last_watcher)
        self._problems = Problems(functools.partial(setattr, self, "problem"))
        self._tasks = Tasks()
        self._lease_keeper: LeaseKeeper | None = None

    @classmethod
    def from_url(cls, url: str) -> EtcdRegistry:
        """Create a registry from a URL like `etcd://user:password@host:port,host:port/prefix?lease_s=10&timeout_s=5`.

        Credentials default to the `ETCDCTL_USER` and `ETCDCTL_PASSWORD` environment variables. To enable TLS, pass file
        paths in the `ca`, `cert` and `key` query parameters.

        Raises:
            ValueError: If the URL is invalid.
        """
        parts, options = split_options(url, "etcd", _OPTIONS)
        urls, tls, login = _connection(url, parts.netloc, options)
        return cls(
            urls,
            prefix=parts.path,
            lease_s=seconds(url, "lease_s", options.get("lease_s", str(LEASE_S))),
            timeout_s=seconds(url, "timeout_s", options.get("timeout_s", str(TIMEOUT_S))),
            tls=tls,
            login=login,
        )

    def register(self, registration: Registration) -> AbstractAsyncContextManager[None]:
        """Register a service for the duration of an `async with` block. See `Registry.register`."""
        if self._lease_keeper is None:
            from rpcfw.registry.etcd.lease import EtcdLeaseStore

            self._lease_keeper = LeaseKeeper(
                EtcdLeaseStore(self._gateway, self._prefix, self._lease_s),
                lease_s=self._lease_s,
                timeout_s=self._timeout_s,
                report=lambda problem: self._problems.report("registrations", problem),
                rng=new_rng(),
            )
        return self._lease_keeper.register(registration)

    def watch(self, service: str) -> AsyncGenerator[frozenset[Registration]]:
        """Yield a service's registrations whenever they change. Watchers of the same service share one stream."""
        return self._hub.watch(service)

    async def services(self) -> frozenset[str]:
        """Return the names of all registered services, or raise `RpcError` with `UNAVAILABLE`."""
        from rpcfw.registry.etcd.gateway import RangeResponse
        from rpcfw.registry.etcd.keys import folder_of, range_of, service_of

        body = {**range_of(folder_of(self._prefix)), "keys_only": True, "limit": MAX_KEYS}
        names: set[str] = set()
        try:
            async with asyncio.timeout(self._timeout_s):
                while True:
                    page = await self._gateway.ask("kv/range", body, RangeResponse)
                    names.update(service_of(self._prefix, entry.key) for entry in page.kvs)
                    if len(page.kvs) < MAX_KEYS:
                        break
                    body["key"] = base64.b64encode(page.kvs[-1].key + b"\0").decode()  # the next possible key
        except StoreUnavailable as error:
            raise RpcError(Code.UNAVAILABLE, str(error)) from error
        except TimeoutError:
            raise RpcError(Code.UNAVAILABLE, f"etcd did not respond within {self._timeout_s:g} s") from None
        return frozenset(names) - {""}

    async def close(self) -> None:
        """Close the registry, removing this process's registrations if etcd is reachable."""
        if self._lease_keeper is not None:
            await self._lease_keeper.close()
        self._hub.close()
        await self._tasks.close()
        await self._gateway.close()

    # ------------------------------------------------------------------------------------ watched services

    def _first_watcher(self, service: str) -> None:
        from rpcfw.registry.etcd.watch import EtcdFollower

        follower = EtcdFollower(
            self._gateway,
            self._prefix,
            service,
            grace_s=self._lease_s,
            publish=lambda registrations: self._hub.publish(service, registrations),
        )
        report = functools.partial(self._problems.report, service)
        self._tasks.start(
            service, lambda: follower.run(report, new_rng()), f"rpcfw watch of {service}", report
        )

    def _last_watcher(self, service: str) -> None:
        self._tasks.stop(service)
        self._problems.report(service, "")


def open_gateway(url: str, netloc: str, options: dict[str, str], timeout_s: float) -> EtcdGateway:
    """Create a connection from the parts of an `etcd://` URL, or raise `ValueError` if they are invalid."""
    urls, tls, login = _connection(url, netloc, options)
    return _gateway(urls, timeout_s, tls, login)


def _connection(
    url: str, netloc: str, options: dict[str, str]
) -> tuple[list[str], ssl.SSLContext | None, tuple[str, str] | None]:
    """Return the member URLs, the SSL context and the credentials of a URL."""
    userinfo, _, hosts = netloc.rpartition("@")
    tls = tls_context(url, options) if options.keys() & {*TLS_OPTIONS} else None
    scheme = "https" if tls is not None else "http"
    try:
        members = [address_with_port(member, _PORT) for member in (hosts or "127.0.0.1").split(",")]
    except ValueError as error:
        raise ValueError(f"{without_password(url)!r}: {error}") from None
    return [f"{scheme}://{member}" for member in members], tls, _login(url, userinfo)


def _gateway(
    urls: Sequence[str], timeout_s: float, tls: ssl.SSLContext | None, login: tuple[str, str] | None
) -> EtcdGateway:
    try:
        from rpcfw.registry.etcd.gateway import EtcdGateway, EtcdLogin
    except ModuleNotFoundError as error:
        raise ImportError(
            f"the etcd registry requires {error.name}; install it with: pip install 'rpcfw[etcd]'"
        ) from error
    # Leave time to try at least two members within the overall timeout.
    timeout_s /= min(2, len(urls))
    return EtcdGateway(urls, timeout_s=timeout_s, tls=tls, login=EtcdLogin(*login) if login else None)


def _login(url: str, userinfo: str) -> tuple[str, str] | None:
    """Return the credentials from the URL or etcdctl's environment variables.

    Raises `ValueError` if the password is missing.
    """
    if userinfo:
        name, colon, password = (unquote(part) for part in userinfo.partition(":"))
    else:
        name, colon, password = os.environ.get("ETCDCTL_USER", "").partition(":")
    if name and not colon:
        password = os.environ.get("ETCDCTL_PASSWORD", "")
    if not userinfo and not password:
        return None  # etcdctl would prompt for the password
    if name and not password:
        raise ValueError(
            f"{without_password(url)!r}: missing password for user {name!r}; use etcd://{name}:PASSWORD@HOST, "
            "or set the ETCDCTL_PASSWORD environment variable"
        )
    return (name, password) if name else None
