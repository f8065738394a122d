"""A registry backed by ZooKeeper, which can share its entries with Dubbo.

The `nodes` module registers servers, `watch` tracks changes, and `layouts` defines the paths. Requires the
`rpcfw[zookeeper]` extra, which is imported when the first registry is created.
"""

import asyncio
import functools
import re
import ssl
from collections.abc import AsyncGenerator, Sequence
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING
from urllib.parse import unquote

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
)
from rpcfw.registry.snapshots import SnapshotHub
from rpcfw.registry.store_connection import TLS_OPTIONS, address_with_port, tls_context
from rpcfw.registry.zookeeper.layouts import DubboLayout, NativeLayout, ZnodeLayout

if TYPE_CHECKING:
    from rpcfw.registry.zookeeper.watch import ZooKeeperFollower

_PORT = 2181
_DUBBO_OPTIONS = {"version", "group", "java_package"}
_OPTIONS = frozenset({"lease_s", "timeout_s", "layout", "root", *_DUBBO_OPTIONS, *TLS_OPTIONS})


class ZooKeeperRegistry:
    """A registry that stores registrations in ZooKeeper as ephemeral nodes.

    Args:
        hosts: The `host:port` address of each ZooKeeper server.
        layout: The paths of the nodes. The default is rpcfw's layout under `/rpcfw`.
        lease_s: The session timeout, which is how long a registration remains after its server dies. ZooKeeper limits
            it to between 4 and 40 seconds by default.
        timeout_s: The timeout for `register()` and `services()`.
        tls: The SSL context, if ZooKeeper uses TLS.
        login: The username and password for the `digest` scheme. Other users can then only read the new nodes.

    Attributes:
        problem: The current connection error, or an empty string.

    Raises:
        ValueError: If an address is invalid.
        ImportError: If kazoo is not installed.
    """

    def __init__(
        self,
        hosts: Sequence[str],
        *,
        layout: ZnodeLayout | None = None,
        lease_s: float = LEASE_S,
        timeout_s: float = TIMEOUT_S,
        tls: ssl.SSLContext | None = None,
        login: tuple[str, str] | None = None,
    ) -> None:
        try:
            from rpcfw.registry.zookeeper.nodes import EphemeralNodes
            from rpcfw.registry.zookeeper.session import Ensemble, ZooKeeperSession
        except ModuleNotFoundError as error:
            raise ImportError(
                "the ZooKeeper registry requires kazoo; install it with: pip install 'rpcfw[zookeeper]'"
            ) from error
        if not hosts:
            raise ValueError(f"at least one ZooKeeper address is required, such as 127.0.0.1:{_PORT}")
        self.problem = ""
        self._layout = paths = layout or NativeLayout("/rpcfw")
        self._lease_s = lease_s
        self._timeout_s = timeout_s
        addresses = [address_with_port(host, _PORT) for host in hosts]
        ensemble = Ensemble(addresses, lease_s, timeout_s, tls, login)
        self._session = ZooKeeperSession(ensemble, self._connection_changed, self._node_changed)
        self._hub = SnapshotHub(first=self._first_watcher, last=self._last_watcher)
        self._problems = Problems(functools.partial(setattr, self, "problem"))
        self._followers: dict[str, ZooKeeperFollower] = {}
        self._tasks = Tasks()
        # The services for which `services()` has logged a permission error, so that each is logged once.
        self._denied: set[str] = set()
        self._lease_keeper = LeaseKeeper(
            EphemeralNodes(self._session, paths),
            lease_s=lease_s,
            timeout_s=timeout_s,
            report=functools.partial(self._problems.report, "registrations"),
            rng=new_rng(),
            # `name` raises ValueError if the layout cannot hold the registration. Its second argument, a token that
            # makes the node's name unique, does not affect that check.
            check=lambda registration: paths.name(registration, ""),
        )

    @classmethod
    def from_url(cls, url: str) -> ZooKeeperRegistry:
        """Create a registry from a URL like `zookeeper://user:password@host:port,host:port/chroot?lease_s=10`.

        To use Dubbo's layout, add `layout=dubbo`, and optionally `version`, `group` and `java_package`. To enable TLS,
        pass file paths in the `ca`, `cert` and `key` query parameters.

        Raises:
            ValueError: If the URL is invalid.
        """
        parts, options = split_options(url, "zookeeper", _OPTIONS)
        lease_s = seconds(url, "lease_s", options.get("lease_s", str(LEASE_S)))
        timeout_s = seconds(url, "timeout_s", options.get("timeout_s", str(TIMEOUT_S)))
        tls = tls_context(url, options) if options.keys() & {*TLS_OPTIONS} else None
        try:
            hosts, login = hosts_and_login(parts.netloc)
            return cls(
                hosts,
                layout=_layout(unquote(parts.path), options),
                lease_s=lease_s,
                timeout_s=timeout_s,
                tls=tls,
                login=login,
            )
        except ValueError as error:
            raise ValueError(f"{without_password(url)!r}: {error}") from None

    def register(self, registration: Registration) -> AbstractAsyncContextManager[None]:
        """Register a service for the duration of an `async with` block. See `Registry.register`."""
        return self._lease_keeper.register(registration)

    def watch(self, service: str) -> AsyncGenerator[frozenset[Registration]]:
        """Yield a service's registrations whenever they change. See `Registry.watch`."""
        return self._hub.watch(service)

    async def services(self) -> frozenset[str]:
        """Return the names of the services that this user may read, or raise `RpcError` with `UNAVAILABLE`."""
        from rpcfw.registry.zookeeper.session import AccessDenied

        layout, children = self._layout, self._session.children

        async def readable(service: str) -> list[str]:
            try:
                return await children(layout.folder(service))
            except AccessDenied as error:
                if service not in self._denied:
                    self._denied.add(service)
                    get_logger("rpcfw.registry").warning(
                        "not listing the service %.300r: %.500s", service, error
                    )
                return []

        try:
            async with asyncio.timeout(self._timeout_s):
                services = [unquote(name) for name in await children(layout.root)]
                nodes = await asyncio.gather(*map(readable, services))
        except StoreUnavailable as error:
            raise RpcError(Code.UNAVAILABLE, str(error)) from error
        except TimeoutError:
            raise RpcError(
                Code.UNAVAILABLE, f"ZooKeeper did not respond within {self._timeout_s:g} s"
            ) from None
        pairs = zip(services, nodes, strict=True)
        # A service's folder remains after its servers have left, so require a node that the layout accepts.
        return frozenset(service for service, names in pairs if any(map(layout.address, names)))

    async def close(self) -> None:
        """Close the registry, removing this process's registrations if ZooKeeper is reachable."""
        try:
            await self._lease_keeper.close()
            self._hub.close()
            await self._tasks.close()
        finally:
            await self._session.close()

    def _connection_changed(self) -> None:
        self._lease_keeper.renew_now()
        for follower in self._followers.values():
            follower.changed.set()

    def _node_changed(self, path: str) -> None:
        for service, follower in self._followers.items():
            # Several services can match, because Dubbo's layout maps a .proto name to the folder of its Java name.
            if self._layout.folder(service) == path:
                follower.changed.set()

    def _first_watcher(self, service: str) -> None:
        from rpcfw.registry.zookeeper.watch import ZooKeeperFollower

        follower = ZooKeeperFollower(self._session, self._layout, service, grace_s=self._lease_s)
        publish = functools.partial(self._hub.publish, service)
        report = functools.partial(self._problems.report, service)
        self._followers[service] = follower
        self._tasks.start(
            service, lambda: follower.run(publish, report, new_rng()), f"rpcfw watch of {service}", report
        )

    def _last_watcher(self, service: str) -> None:
        del self._followers[service]
        self._tasks.stop(service)
        self._problems.report(service, "")


def hosts_and_login(netloc: str) -> tuple[list[str], tuple[str, str] | None]:
    """Return the server addresses and the credentials of a URL, or raise `ValueError` if they are invalid."""
    user, _, hosts = netloc.rpartition("@")
    name, _, password = (unquote(part) for part in user.partition(":"))
    if user and not (name and password):
        raise ValueError("missing user or password; use zookeeper://USER:PASSWORD@HOST")
    addresses = [address_with_port(host, _PORT) for host in (hosts or "127.0.0.1").split(",")]
    return addresses, (name, password) if user else None


def _layout(chroot: str, options: dict[str, str]) -> ZnodeLayout:
    """Return the layout that a URL's path and options select, or raise `ValueError`."""
    kind = options.get("layout", "rpcfw")
    # The default root is the layout's name: /rpcfw or /dubbo.
    names = [name for name in f"{chroot}/{options.get('root') or kind}".split("/") if name]
    root = "/" + "/".join(names)
    if not names or {".", ".."} & {*names} or not root.isprintable():
        raise ValueError(f"{root!r} is not a valid ZooKeeper path")
    if kind == "dubbo":
        text = options.get("java_package", "")
        pairs = tuple(dict(re.findall(r"([\w.]*):([\w.]+)", text)).items())
        # Rebuilding the text from the pairs detects stray characters and repeated packages.
        if ",".join(map(":".join, pairs)) != text:
            raise ValueError(f"invalid java_package {text!r}; use PROTO:JAVA pairs, as in a:org.a,b:org.b")
        return DubboLayout(root, options.get("version", ""), options.get("group", ""), pairs)
    if kind != "rpcfw":
        raise ValueError(f"unknown layout {kind!r}; use rpcfw or dubbo")
    if options.keys() & _DUBBO_OPTIONS:
        raise ValueError("the java_package, version and group options require layout=dubbo")
    return NativeLayout(root)
