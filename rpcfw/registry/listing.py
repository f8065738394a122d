"""Validates user-written endpoint lists and converts them to registrations.

The lists come from code or from a local file, so they are trusted. Their URLs keep TLS settings such as `?ca=ca.pem`,
which `registration.public` removes from the endpoints that are published in a registry.
"""

import weakref
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from rpcfw._core.endpoint import Endpoint, configured_endpoint
from rpcfw._core.text.addresses import as_url
from rpcfw.errors import CopiedError
from rpcfw.registry.registration import Registration
from rpcfw.registry.snapshots import MAX_REGISTRATIONS

ANY = "*"
"""The wildcard that matches every service without its own entry."""
MAX_LISTED = MAX_REGISTRATIONS
"""Maximum number of endpoints per service."""
ENTRY_MEMBERS = ("version", "endpoints")
"""The keys allowed in a service's configuration table."""

_Registrations = weakref.WeakValueDictionary[tuple[str, str, str], Registration]
"""The registrations that are in use, by service, version and URL."""


class _Entry(NamedTuple):
    """The version of a service, and its endpoints by URL."""

    version: str
    endpoints: dict[str, Endpoint]


class ListingError(CopiedError, ValueError):
    """Raised for an invalid endpoint list.

    Attributes:
        service: The service with the invalid list.
        value: The invalid value as written, or an empty string if the whole list is invalid.
    """

    def __init__(self, service: str, message: str, value: object = "") -> None:
        super().__init__(f"{service}: {message}")
        self.service = service
        self.value = value if isinstance(value, str) else ""


class Listing:
    """An immutable mapping of services to endpoints.

    Args:
        services: Maps each service name, or `ANY`, to a list of URLs or to a table with `endpoints` and `version`.
        previous: An earlier version of the list, whose unchanged entries are reused.

    Raises:
        ListingError: If an entry is invalid.
    """

    def __init__(self, services: Mapping[str, object], previous: Listing | None = None) -> None:
        self._services: dict[str, _Entry] = {}
        # Unchanged registrations remain the same objects after a reload, so watchers can compare snapshots quickly.
        self._registrations: _Registrations = (
            previous._registrations if previous else weakref.WeakValueDictionary()
        )
        for name, written in services.items():
            service = name.strip()
            if service in self._services:
                raise ListingError(service, "this service is listed twice; remove one of the entries")
            version = ""
            urls = written
            if isinstance(written, Mapping):
                version, urls = _table(service, written)
            already_parsed = previous._entry(service).endpoints if previous else {}
            self._services[service] = _Entry(version, _endpoints(service, urls, already_parsed))

    def registrations(self, service: str) -> frozenset[Registration]:
        """Return the registrations of a service. The result is empty if the service is not listed."""
        version, endpoints = self._entry(service)
        found = []
        for url, endpoint in endpoints.items():
            registration = self._registrations.get((service, version, url))
            if registration is None:
                registration = self._registrations[service, version, url] = Registration(
                    service, endpoint, version
                )
            found.append(registration)
        return frozenset(found)

    def _entry(self, service: str) -> _Entry:
        return self._services.get(service) or self._services.get(ANY) or _Entry("", {})

    def services(self) -> frozenset[str]:
        """Return the names of the services that have endpoints, excluding the `"*"` wildcard."""
        return frozenset(service for service, entry in self._services.items() if entry.endpoints) - {ANY}

    @property
    def names_all(self) -> bool:
        """Whether the result of `services()` is complete. It is incomplete if there is a `"*"` wildcard entry."""
        return ANY not in self._services


def _table(service: str, table: Mapping[str, Any]) -> tuple[str, object]:
    unknown = [name for name in table if name not in ENTRY_MEMBERS]
    if unknown:
        raise ListingError(
            service, f"{unknown[0]!r} is not a valid key; expected 'endpoints' or 'version'", str(unknown[0])
        )
    version = table.get("version", "")
    if not isinstance(version, str):
        raise ListingError(service, f'version must be a string such as "1.0", got {version!r}', "version")
    return version, table.get("endpoints", ())


def _endpoints(service: str, urls: object, parsed: Mapping[str, Endpoint]) -> dict[str, Endpoint]:
    if isinstance(urls, str | bytes) or not isinstance(urls, Iterable):
        raise ListingError(
            service, f'expected a list of URLs such as ["tcp://10.0.0.1:7000"], got {urls!r}', urls
        )
    endpoints: dict[str, Endpoint] = {}
    addresses: set[str] = set()
    for url in urls:
        try:
            endpoint = parsed.get(str(url)) or configured_endpoint(
                as_url(url.strip()) if isinstance(url, str) else url
            )
        except ValueError as error:
            raise ListingError(service, str(error), url) from None
        address = endpoint.address
        if address in addresses:
            raise ListingError(service, f"{address} is listed twice; remove one of the entries", url)
        addresses.add(address)
        endpoints[str(url)] = endpoint
    if len(endpoints) > MAX_LISTED:
        raise ListingError(
            service, f"too many endpoints: got {len(endpoints):,}, but the limit is {MAX_LISTED:,}"
        )
    return endpoints
