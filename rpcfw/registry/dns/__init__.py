"""Service discovery through DNS address records or SRV records.

As in gRPC, a name is resolved again when its TTL expires, or earlier if a connection to a server is lost. If a lookup
fails, the previous result is kept. This module schedules lookups. The `lookup` module sends the queries, and the
`endpoints` module converts the records to endpoints.
"""

import asyncio
import contextlib
import dataclasses
import functools
import ipaddress
import random
import re
from collections.abc import AsyncGenerator, Sequence
from contextlib import AbstractAsyncContextManager
from types import MappingProxyType
from urllib.parse import parse_qsl, unquote, urlsplit

from rpcfw._core.runtime.backoff import Backoff
from rpcfw._core.runtime.rng import new_rng
from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.url_typos import typo_in_options
from rpcfw.errors import Code, RpcError
from rpcfw.registry.dns.endpoints import DnsOptions, Finder, Ranked
from rpcfw.registry.dns.lookup import DnsResolver, Lookup, LookupFailed
from rpcfw.registry.refusal import RefusedRegistration
from rpcfw.registry.registration import Registration
from rpcfw.registry.remote import keep_running
from rpcfw.registry.snapshots import SnapshotHub

log = get_logger("rpcfw.registry")

SERVICE = "{service}"
"""Placeholder for the service name, which is lowercased and has non-alphanumeric characters replaced by hyphens."""
_FIRST_RETRY_S, _MAX_RETRY_S = 1.0, 30.0
_MAX_JITTER = 0.1
_EARLY_BACKOFF = 1.25
"""Backoff factor for `resolve_now()` lookups with an unchanged result. Kept small, as the result may be cached."""


class DnsRegistry:
    """A read-only registry that discovers servers through DNS. It only sends queries while a service is watched.

    Args:
        name: The DNS name to resolve, or an IP address. It may contain the placeholder `{service}`. Without it, all
            services resolve to the same servers.
        port: The servers' port, or `None` to look up SRV records.
        lookup: The resolver. Defaults to the system's hosts file and name servers.
        options: The settings for converting records to endpoints.
        rng: The random number generator for jitter.

    Attributes:
        problem: The current lookup error, including a name that does not exist. Empty while lookups succeed.
    """

    def __init__(
        self,
        name: str,
        port: int | None = None,
        *,
        lookup: Lookup | None = None,
        options: DnsOptions | None = None,
        rng: random.Random | None = None,
    ) -> None:
        if port is None and not name.startswith("_"):
            fix = (
                f"[{name}]:7000"
                if ":" in name
                else f"{name}:7000, or an SRV record name such as _orders._tcp.{name}"
            )
            raise ValueError(f"missing port in {name!r}; use {fix}")
        if port is not None and not 0 < port < 1 << 16:
            raise ValueError(f"port must be between 1 and 65535, got {port}")
        self._name = name
        self._port = port
        self._lookup = lookup or DnsResolver()
        self._options = options or DnsOptions()
        self._rng = rng
        self._hub = SnapshotHub(first=self._first_watcher, last=self._last_watcher)
        self._followed: dict[str, _Followed] = {}
        self._stopping: set[asyncio.Task[None]] = set()
        self.problem = ""

    @classmethod
    def from_url(cls, url: str) -> DnsRegistry:
        """Create a registry from a URL like `dns://10.0.0.2:53/shop.example:7000` or
        `dns:///_orders._tcp.shop.example`.

        The query accepts `timeout_s` and the fields of `DnsOptions`. Other parameters become labels.

        Raises:
            ValueError: If the URL is invalid.
            ImportError: If dnspython is not installed.
        """
        try:
            return cls._read(url)
        except ValueError as error:
            raise ValueError(f"{url!r}: {error}") from None

    @classmethod
    def _read(cls, url: str) -> DnsRegistry:
        parts = urlsplit(url)
        name, port = _name_and_port(unquote(parts.path).removeprefix("/"))
        if typo := typo_in_options(parts.query):
            raise ValueError(typo)
        if port and not (port.isascii() and port.isdigit()):
            raise ValueError(f"port must be an integer between 1 and 65535, got {port!r}")
        query = dict(parse_qsl(parts.query, keep_blank_values=True))
        timeout_s = _number(query, "timeout_s", 5.0)
        if not timeout_s > 0:
            raise ValueError(f"timeout_s must be a positive number, got {timeout_s:g}")
        options = DnsOptions(
            scheme=query.pop("scheme", "tcp"),
            weight=_parse_weight(query.pop("weight", "100")),
            family=query.pop("family", "auto"),
            min_ttl_s=_number(query, "min_ttl_s", 5.0),
            max_ttl_s=_number(query, "max_ttl_s", 300.0),
            labels=MappingProxyType(query),
        )
        nameserver = parts.hostname or ""
        if nameserver:
            _check_address(nameserver)
        resolver = DnsResolver(nameserver, parts.port or 53, timeout_s=timeout_s)
        return cls(name, int(port) if port else None, lookup=resolver, options=options)

    def register(self, registration: Registration) -> AbstractAsyncContextManager[None]:
        """Return a context manager that raises `RpcError` with `FAILED_PRECONDITION`, as this registry is read-only."""
        return RefusedRegistration(
            f"cannot register {registration.endpoint.address} because the DNS registry is read-only; "
            f"add a DNS record for {self._name}, or use a writable registry, such as zeroconf://"
        )

    def watch(self, service: str) -> AsyncGenerator[frozenset[Registration]]:
        """Yield a service's registrations whenever they change. See `Registry.watch`."""
        return self._hub.watch(service)

    def resolve_now(self, service: str) -> None:
        """Request a new DNS lookup for a watched service without waiting for the TTL to expire.

        Clients call this method when they cannot reach a server. Lookups are rate-limited. The minimum interval starts
        at one second (or `DnsOptions.min_ttl_s`, if that is shorter), and grows to `DnsOptions.min_ttl_s` while the
        result stays the same.
        """
        followed = self._followed.get(self._name_for(service))
        if followed is not None:
            followed.requested.set()

    async def services(self) -> frozenset[str]:
        """Raise `RpcError` with `UNIMPLEMENTED`, because DNS cannot list services."""
        raise RpcError(
            Code.UNIMPLEMENTED,
            f"the DNS registry does not support listing services; query a server at {self._name} directly",
            executed=False,
        )

    async def close(self) -> None:
        """Stop all watches and lookups. Safe to call more than once."""
        self._hub.close()
        tasks = [followed.task for followed in self._followed.values() if followed.task is not None]
        self._followed.clear()
        for task in tasks:
            task.cancel()
        if tasks := [*tasks, *self._stopping]:
            await asyncio.wait(tasks)

    # Lookups

    def _first_watcher(self, service: str) -> None:
        name = self._name_for(service)
        followed = self._followed.get(name)
        if followed is None:
            finder = Finder(name, self._port, self._lookup, self._options)
            followed = self._followed[name] = _Followed(finder)
            report = functools.partial(self._store_problem, followed)
            work = keep_running(functools.partial(self._follow, followed), report)
            followed.task = asyncio.create_task(work, name=f"follow {name} in DNS")
        elif followed.endpoints is not None:
            self._publish(service, followed.endpoints)

    def _last_watcher(self, service: str) -> None:
        name = self._name_for(service)
        if any(self._name_for(watched) == name for watched in self._hub.watched()):
            return
        followed = self._followed.pop(name, None)
        if followed is not None and followed.task is not None:
            followed.task.cancel()
            self._stopping.add(followed.task)
            followed.task.add_done_callback(self._stopping.discard)
            self._set_problem(followed, "")

    async def _follow(self, followed: _Followed) -> None:
        rng = self._rng or new_rng()
        loop = asyncio.get_running_loop()
        min_ttl_s = self._options.min_ttl_s
        # The minimum delay before a lookup that `resolve_now` requests. It grows while such lookups find no change.
        request_backoff = Backoff(min(_FIRST_RETRY_S, min_ttl_s), min_ttl_s, _EARLY_BACKOFF)
        first_delay_s = request_backoff.next_s()
        failures = 0
        task = asyncio.current_task()
        while True:
            was_requested = followed.requested.is_set()
            before = followed.endpoints
            followed.requested.clear()
            try:
                found = await followed.finder.find()
            except LookupFailed as error:
                self._set_problem(
                    followed, str(error), "; using the previous result" if followed.endpoints else ""
                )
                pause_s = Backoff(first_delay_s, _MAX_RETRY_S).delay_s(failures)
                # The delay doubles at most ten times. With the default options, it reaches `_MAX_RETRY_S` after five.
                failures = min(failures + 1, 10)
            else:
                failures = 0
                self._set_problem(followed, found.problem)
                followed.endpoints = found.endpoints
                for service in self._hub.watched():
                    if self._name_for(service) == followed.finder.name:
                        self._publish(service, found.endpoints)
                pause_s = max(min_ttl_s, min(found.ttl_s, self._options.max_ttl_s))
            if task is not None and task.cancelling():
                raise asyncio.CancelledError  # the lookup has swallowed the cancellation
            if not was_requested or followed.endpoints != before:
                request_backoff.reset()
            jitter = 1.0 + _MAX_JITTER * rng.random()  # spread out the queries of different clients
            # Wait for `pause_s`. `resolve_now` can end the wait sooner, but only after the minimum delay.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(loop.time() + pause_s * jitter):
                    await asyncio.sleep(request_backoff.next_s() * jitter)
                    await followed.requested.wait()

    def _publish(self, service: str, endpoints: Sequence[Ranked]) -> None:
        # DNS has no versions. An empty one means "unknown", whereas the default would claim version 1.0.
        listed = [
            Registration(service, each.endpoint, version="", priority=each.priority) for each in endpoints
        ]
        self._hub.publish(service, listed)

    def _set_problem(self, followed: _Followed, problem: str, consequence: str = "") -> None:
        if problem and problem != followed.problem:
            log.warning("%s%s", problem, consequence)
        self._store_problem(followed, problem)

    def _store_problem(self, followed: _Followed, problem: str) -> None:
        followed.problem = problem
        problems = [other.problem for other in self._followed.values() if other.problem]
        self.problem = problems[0] if problems else ""

    def _name_for(self, service: str) -> str:
        return self._name.replace(SERVICE, re.sub("[^a-z0-9]+", "-", service.lower()).strip("-"))


@dataclasses.dataclass(slots=True, eq=False)
class _Followed:
    """The polling state for one DNS name that the registry resolves periodically."""

    finder: Finder
    task: asyncio.Task[None] | None = None
    endpoints: tuple[Ranked, ...] | None = None
    problem: str = ""
    requested: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)


def _name_and_port(path: str) -> tuple[str, str]:
    """Split the path of a URL into a name or an IP address, and a port, which may be empty."""
    if not path or "/" in path:
        raise ValueError("expected a DNS name as the path, as in dns:///shop.example:7000")
    if re.search(r"[,;\s]", path):
        raise ValueError(
            "expected one DNS name without spaces; for several, use static://HOST:PORT,HOST:PORT"
        )
    if bracketed := re.fullmatch(r"\[(.+)\](?::(.*))?", path):
        return str(ipaddress.IPv6Address(bracketed[1])), bracketed[2] or ""
    name, _, port = path.partition(":")
    if not name or ":" in port:
        raise ValueError("expected NAME:PORT; put an IPv6 address in brackets, as in dns:///[::1]:7000")
    return name, port


def _number(query: dict[str, str], name: str, default: float) -> float:
    text = query.pop(name, None)
    if text is None:
        return default
    try:
        return float(text)
    except ValueError:
        raise ValueError(f"{name} must be a number, got {text!r}") from None


def _parse_weight(weight: str) -> int:
    if not weight.isascii() or not weight.isdigit():
        raise ValueError(f"weight must be a non-negative integer, got {weight!r}")
    return int(weight)


def _check_address(host: str) -> None:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        raise ValueError(
            f"the name server {host!r} must be an IP address; to use the system's name servers, "
            "omit the host, as in dns:///shop.example:7000"
        ) from None
