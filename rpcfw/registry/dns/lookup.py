"""DNS lookups for address records and SRV records (RFC 2782).

This is the only module that uses dnspython, and it does not expose any of that library's types.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from types import ModuleType
from typing import Any, Protocol

MISSING = "the DNS registry requires dnspython; install it with: pip install 'rpcfw[dns]'"


class LookupFailed(Exception):
    """Raised when a DNS query gets no usable response. The name may or may not exist."""


@dataclasses.dataclass(frozen=True, slots=True)
class DnsAnswer:
    """The response to a DNS query.

    Attributes:
        records: Address strings or `SrvRecord` objects. May be empty.
        ttl_s: The time to live in seconds, or `None` if there are no records.
        exists: Whether the name exists.
    """

    records: tuple[Any, ...]
    ttl_s: float | None = None
    exists: bool = True


@dataclasses.dataclass(frozen=True, slots=True, order=True)
class SrvRecord:
    """An SRV record. Clients choose by weight among the reachable servers with the lowest priority number."""

    priority: int
    weight: int
    host: str
    port: int


class Lookup(Protocol):
    """The protocol for DNS resolvers."""

    async def addresses(self, host: str, kind: str) -> DnsAnswer:
        """Return a host's `A` or `AAAA` records, depending on `kind`, or raise `LookupFailed`."""
        ...

    async def targets(self, name: str) -> DnsAnswer:
        """Return the SRV records of a name, or raise `LookupFailed`."""
        ...


class DnsResolver:
    """A resolver that queries a specific name server or the system's name servers.

    Args:
        nameserver: The name server's IP address. If empty, the system's name servers and search list are used.
        port: The name server's port.
        timeout_s: The timeout for one lookup in seconds, including retries and TCP fallback.

    Raises:
        ImportError: If dnspython is not installed.
    """

    def __init__(self, nameserver: str = "", port: int = 53, *, timeout_s: float = 5.0) -> None:
        self._dns = _library()
        self._nameserver = nameserver
        self._port = port
        self._timeout_s = timeout_s
        self._resolver: Any = None

    async def addresses(self, host: str, kind: str) -> DnsAnswer:
        """Return a host's `A` or `AAAA` records, depending on `kind`, or raise `LookupFailed`."""
        records, ttl_s, exists = await self._ask(host, kind)
        return DnsAnswer(tuple(sorted({record.address for record in records})), ttl_s, exists)

    async def targets(self, name: str) -> DnsAnswer:
        """Return the SRV records of a name, or raise `LookupFailed`."""
        records, ttl_s, exists = await self._ask(name, "SRV")
        targets = {
            SrvRecord(record.priority, record.weight, record.target.to_text(omit_final_dot=True), record.port)
            for record in records
            if record.target.to_text() != "." and record.port  # "." means that the service is not offered
        }
        return DnsAnswer(tuple(sorted(targets)), ttl_s, exists)

    async def _ask(self, name: str, kind: str) -> tuple[Sequence[Any], float | None, bool]:
        dns = self._dns
        try:
            if self._resolver is None:
                self._resolver = self._configured()
            answer = await self._resolver.resolve(
                name, kind, lifetime=self._timeout_s, search=not self._nameserver
            )
        except dns.resolver.NXDOMAIN:
            return (), None, False
        except dns.resolver.NoAnswer:
            return (), None, True
        except (dns.exception.DNSException, OSError, ValueError) as error:
            self._resolver = None  # reload the system configuration, in case the name servers have changed
            raise LookupFailed(
                f"failed to look up {kind} records for {name}: {error or type(error).__name__}"
            ) from None
        return tuple(answer), float(answer.chaining_result.minimum_ttl), True

    def _configured(self) -> Any:
        resolver = self._dns.asyncresolver.Resolver(configure=not self._nameserver)
        if self._nameserver:
            resolver.nameservers, resolver.port = [self._nameserver], self._port
        return resolver


def _library() -> ModuleType:
    try:
        import dns.asyncresolver
        import dns.exception
        import dns.resolver
    except ImportError as error:
        raise ImportError(MISSING) from error
    return dns
