"""The endpoints of services as people write them down: a list of URLs for each service, or one list for all.

Validates the lists and makes registrations of them; reading files is `file`'s part. The lists come from code or from a
file of this host and are trusted, so labels that name certificates are kept.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from rpcfw._core.endpoint import Endpoint
from rpcfw.errors import CopiedError
from rpcfw.registry.registration import Registration

ANY = "*"
"""Stands for all services that have no list of their own."""
MAX_LISTED = 4096
"""The largest number of endpoints of one service."""
ENTRY_MEMBERS = ("version", "endpoints")
"""The keys that the table of a service may have."""


class ListingError(CopiedError, ValueError):
    """A list cannot be used. The message names the service, the value and the fix.

    Attributes:
        service: the service whose list it is.
        value: the wrong value, as written; empty when the whole list is wrong.
    """

    def __init__(self, service: str, message: str, value: object = "") -> None:
        super().__init__(f"{service}: {message}")
        self.service = service
        self.value = value if isinstance(value, str) else ""


class Listing:
    """The endpoints of each service. Immutable. Raises ListingError.

    Args:
        services: maps the name of a service, or `ANY`, to URLs, or to a table with ``endpoints`` and the service's
            ``version``.
    """

    def __init__(self, services: Mapping[str, object]) -> None:
        self._of: dict[str, tuple[str, tuple[Endpoint, ...]]] = {}
        for name, written in services.items():
            service = name.strip()
            if service in self._of:
                raise ListingError(service, "it is listed twice; keep one of them")
            version = ""
            urls = written
            if isinstance(written, Mapping):
                version, urls = _table(service, written)
            self._of[service] = version, _endpoints(service, urls)

    def registrations(self, service: str) -> frozenset[Registration]:
        """The registrations of a service; none when it is not listed."""
        version, endpoints = self._of.get(service) or self._of.get(ANY) or ("", ())
        return frozenset(Registration(service, endpoint, version) for endpoint in endpoints)

    def services(self) -> frozenset[str]:
        """The names of the services that have endpoints, without `ANY`."""
        return frozenset(service for service, (_, endpoints) in self._of.items() if endpoints) - {ANY}

    @property
    def names_all(self) -> bool:
        """Whether `services` is complete: nothing is listed under `ANY`."""
        return ANY not in self._of


def _table(service: str, table: Mapping[str, Any]) -> tuple[str, object]:
    unknown = [name for name in table if name not in ENTRY_MEMBERS]
    if unknown:
        raise ListingError(
            service, f"{unknown[0]!r} is not known here; endpoints is, and version", str(unknown[0])
        )
    version = table.get("version", "")
    if not isinstance(version, str):
        raise ListingError(service, f'version {version!r} must be a text, such as "1.0"', "version")
    return version, table.get("endpoints", ())


def _endpoints(service: str, urls: object) -> tuple[Endpoint, ...]:
    if isinstance(urls, str | bytes) or not isinstance(urls, Iterable):
        raise ListingError(service, f'{urls!r} must be a list of URLs, such as ["tcp://10.0.0.1:7000"]', urls)
    endpoints: dict[str, Endpoint] = {}
    for url in urls:
        try:
            endpoint = Endpoint.parse(url)
        except ValueError as error:
            raise ListingError(service, str(error), url) from None
        if endpoint.address in endpoints:
            raise ListingError(service, f"{endpoint.address} is listed twice; keep one of them", url)
        endpoints[endpoint.address] = endpoint
    if len(endpoints) > MAX_LISTED:
        raise ListingError(service, f"{len(endpoints):,} endpoints are more than {MAX_LISTED:,}")
    return tuple(endpoints.values())
