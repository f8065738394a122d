"""`DnsRegistry`: endpoints from DNS, by the addresses of a name with a port, or by the SRV records of a name.

A record is looked up again when its TTL has expired, or earlier if a client loses a server, as in gRPC. If a lookup
fails, the last answer is used. This module decides when to ask. `lookup` asks, and `endpoints` makes endpoints of the
records.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import ipaddress
import random
import re
from collections.abc import AsyncGenerator, Sequence
from contextlib import AbstractAsyncContextManager
from types import MappingProxyType
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

from rpcfw._core.runtime.rng import new_rng
from rpcfw._core.text.logs import get_logger
from rpcfw.errors import Code, RpcError
from rpcfw.registry.dns.endpoints import DnsOptions, Finder, Ranked
from rpcfw.registry.dns.lookup import DnsResolver, Lookup, LookupFailed
from rpcfw.registry.refusal import RefusedRegistration
from rpcfw.registry.registration import Registration
from rpcfw.registry.snapshots import SnapshotHub

log = get_logger("rpcfw.registry")

SERVICE = "{service}"
"""Placeholder in a name for the service's name, in lower case, with hyphens for all but letters and digits."""
_FIRST_RETRY_S, _MAX_RETRY_S = 1.0, 30.0
_SPREAD = 0.1
_EARLY_BACKOFF = 1.25
"""Growth of the delay between early lookups that find no change. It is slow, because a cache may hide the change."""


class DnsRegistry:
    """Finds servers by DNS. It asks while a service is watched.

    Args:
        name: the name to look up: its addresses, or without a `port` its SRV records. It may contain `SERVICE`; without
            it, all services have the same servers.
        port: port of the servers; None for SRV records.
        lookup: asks the name server; None for those of the system. The hosts file is not read.
        options: how answers become endpoints.
        rng: for jitter.

    Attributes:
        problem: why there is no answer, or that the name does not exist; empty while lookups succeed.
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
            raise ValueError(
                f"{name!r} lacks a port: write {name}:7000, or the name of an SRV record, _orders._tcp.{name}"
            )
        if port is not None and not 0 < port < 1 << 16:
            raise ValueError(f"port {port} must be from 1 to 65535")
        self._name = name
        self._port = port
        self._lookup = lookup or DnsResolver()
        self._options = options or DnsOptions()
        self._rng = rng
        self._hub = SnapshotHub(first=self._first_watcher, last=self._last_watcher)
        self._followed: dict[str, _Followed] = {}
        self.problem = ""

    @classmethod
    def from_url(cls, url: str) -> DnsRegistry:
        """Read ``dns://10.0.0.2:53/shop.example:7000`` or ``dns:///_orders._tcp.shop.example``.

        The query takes timeout_s and the fields of `DnsOptions`; anything else becomes a label. Raises ValueError that
        names the URL and the fix, and ImportError when dnspython is missing.
        """
        try:
            return cls._read(url)
        except ValueError as error:
            raise ValueError(f"{url!r}: {error}") from None

    @classmethod
    def _read(cls, url: str) -> DnsRegistry:
        parts = urlsplit(url)
        name, _, port = unquote(parts.path).removeprefix("/").partition(":")
        if not name or "/" in name:
            raise ValueError("after the name server comes a name: dns:///shop.example:7000")
        if port and not (port.isascii() and port.isdigit()):
            raise ValueError(f"port {port!r} must be a number from 1 to 65535")
        query = dict(parse_qsl(parts.query, keep_blank_values=True))
        timeout_s = _number(query, "timeout_s", 5.0)
        if not timeout_s > 0:
            raise ValueError(f"timeout_s={timeout_s:g} must be above 0")
        options = DnsOptions(
            scheme=query.pop("scheme", "tcp"),
            weight=_whole(query.pop("weight", "100")),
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
        """Refuse: entering raises RpcError FAILED_PRECONDITION."""
        return RefusedRegistration(
            f"{registration.endpoint.address} cannot be registered in DNS: add a record to {self._name} at its name "
            "server, or use a registry that servers can register at, such as zeroconf://"
        )

    def watch(self, service: str) -> AsyncGenerator[frozenset[Registration], None]:
        """See `Registry.watch`."""
        return self._hub.watch(service)

    def resolve_now(self, service: str) -> None:
        """Look up a watched service before its TTL expires. Clients call this while they cannot reach a server.

        The lookup starts at least a second after the previous one. While the answer stays the same, that delay grows
        to `DnsOptions.min_ttl_s`.
        """
        followed = self._followed.get(self._name_for(service))
        if followed is not None:
            followed.requested.set()

    async def services(self) -> frozenset[str]:
        """Raise RpcError UNIMPLEMENTED: a name server does not list its names."""
        raise RpcError(
            Code.UNIMPLEMENTED,
            f"DNS does not list services; ask a server at {self._name} for its own",
            executed=False,
        )

    async def close(self) -> None:
        """End the watches and the lookups. May be called again."""
        self._hub.close()
        tasks = [followed.task for followed in self._followed.values() if followed.task is not None]
        self._followed.clear()
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    # -------------------------------------------------------------------------------------------- asking

    def _first_watcher(self, service: str) -> None:
        name = self._name_for(service)
        followed = self._followed.get(name)
        if followed is None:
            finder = Finder(name, self._port, self._lookup, self._options)
            followed = self._followed[name] = _Followed(finder)
            followed.task = asyncio.create_task(self._follow(followed), name=f"follow {name} in DNS")
        elif followed.endpoints is not None:
            self._publish(service, followed.endpoints)

    def _last_watcher(self, service: str) -> None:
        self._hub.forget(service)
        name = self._name_for(service)
        if any(self._name_for(watched) == name for watched in self._hub.watched()):
            return
        followed = self._followed.pop(name, None)
        if followed is not None and followed.task is not None:
            followed.task.cancel()
            self._set_problem(followed, "")

    async def _follow(self, followed: _Followed) -> None:
        rng = self._rng or new_rng()
        loop, min_ttl_s = asyncio.get_running_loop(), self._options.min_ttl_s
        first_delay_s = delay_s = min(_FIRST_RETRY_S, min_ttl_s)
        failures, task = 0, asyncio.current_task()
        while True:
            was_requested, before = followed.requested.is_set(), followed.endpoints
            followed.requested.clear()
            try:
                found = await followed.finder.find()
            except LookupFailed as error:
                self._set_problem(
                    followed, str(error), "; the last answer is still used" if followed.endpoints else ""
                )
                pause_s = min(first_delay_s * 2.0**failures, _MAX_RETRY_S)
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
                # On Python 3.11, the `wait_for` in dnspython loses a cancellation that arrives with the answer.
                raise asyncio.CancelledError
            in_vain = was_requested and followed.endpoints == before
            delay_s = min(delay_s * _EARLY_BACKOFF, min_ttl_s) if in_vain else first_delay_s
            jitter = 1.0 + _SPREAD * rng.random()  # so that clients do not all ask when a record expires
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(loop.time() + pause_s * jitter):
                    await asyncio.sleep(delay_s * jitter)
                    await followed.requested.wait()

    def _publish(self, service: str, endpoints: Sequence[Ranked]) -> None:
        self._hub.publish(
            service,
            (
                Registration(service, endpoint, version="", priority=priority)
                for endpoint, priority in endpoints
            ),
        )

    def _set_problem(self, followed: _Followed, problem: str, consequence: str = "") -> None:
        if problem and problem != followed.problem:
            log.warning("%s%s", problem, consequence)
        followed.problem = problem
        problems = [other.problem for other in self._followed.values() if other.problem]
        self.problem = problems[0] if problems else ""

    def _name_for(self, service: str) -> str:
        if SERVICE not in self._name:
            return self._name
        return self._name.replace(SERVICE, re.sub("[^a-z0-9]+", "-", service.lower()).strip("-"))


@dataclasses.dataclass(slots=True, eq=False)
class _Followed:
    """A name that is looked up periodically."""

    finder: Finder
    task: asyncio.Task[Any] | None = None
    endpoints: tuple[Ranked, ...] | None = None
    problem: str = ""
    requested: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)


def _number(query: dict[str, str], name: str, default: float) -> float:
    text = query.pop(name, None)
    if text is None:
        return default
    try:
        return float(text)
    except ValueError:
        raise ValueError(f"{name}={text!r} must be a number") from None


def _whole(weight: str) -> int:
    if not weight.isascii() or not weight.isdigit():
        raise ValueError(f"weight={weight!r} must be a whole number, 0 or more")
    return int(weight)


def _check_address(host: str) -> None:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        raise ValueError(
            f"the name server {host!r} must be an IP address, or left out for the system's: dns:///shop.example:7000"
        ) from None
