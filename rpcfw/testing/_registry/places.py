"""Protocols that a test environment must implement to run the registry contract tests.

An environment provides the registry's backend, and methods to connect to it and to simulate failures.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

from rpcfw._core.endpoint import Endpoint
from rpcfw.registry.policy import Registry
from rpcfw.registry.registration import Registration

type Check[P] = Callable[[P], Awaitable[None]]
"""A contract test. It takes a test environment and raises `AssertionError` on failure."""

ORDERS = "shop.Orders"
"""The name of the main service that the contract tests register."""
STOCK = "shop.Stock"
"""The name of the second service that the contract tests register."""


class Place(Protocol):
    """A test environment for the registry contract tests. Its store must be empty at the start of each test.

    Attributes:
        patience_s: the maximum time for a change to appear, a lease to expire or a call to fail, in seconds of event
            loop time.
    """

    patience_s: float

    def open(self) -> Registry:
        """Return a new registry that is connected to this environment's backend. The caller must close it."""
        ...


class Offers(Place, Protocol):
    """A test environment for read-only registries, such as a file or DNS."""

    async def offer(self, service: str, endpoints: Sequence[Endpoint]) -> None:
        """Set the endpoints that the registry's backend lists for a service."""
        ...


class Leases(Place, Protocol):
    """A test environment for registries whose entries expire when a crashed server stops renewing them."""

    async def crash(self, registry: Registry) -> None:
        """Simulate a server crash by making a registry stop renewing its leases, without deregistering.

        The leases must expire within `patience_s` seconds. The test still closes the registry afterwards, so closing it
        and leaving its `register` blocks must succeed without contacting the backend.
        """
        ...


class Outages(Place, Protocol):
    """A test environment that can stop and restart the registry's backend, to simulate an outage."""

    async def stop_backend(self) -> None:
        """Stop the registry's backend. Open connections are dropped, and stored data may be lost."""
        ...

    async def start_backend(self) -> None:
        """Restart the registry's backend at the same address."""
        ...


class Store(Leases, Outages, Protocol):
    """A registry test environment that can simulate both server crashes and backend outages."""


def registration(
    port: int = 7001, *, service: str = ORDERS, weight: int = 100, zone: str = "a"
) -> Registration:
    """Return a sample registration with a value in every field."""
    endpoint = Endpoint.parse(f"tcp://127.0.0.1:{port}?weight={weight}&zone={zone}")
    return Registration(service, endpoint, version="2.1", instance=f"run-{port}", started_at=1_700_000_000.5)
