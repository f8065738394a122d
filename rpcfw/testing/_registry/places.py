"""The protocols of places where registries are checked: a store, a way to reach it, and ways to disturb it.

The checks are in `registry_contract`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol, TypeVar

from rpcfw._core.endpoint import Endpoint
from rpcfw.registry.policy import Registry
from rpcfw.registry.registration import Registration

P_contra = TypeVar("P_contra", contravariant=True)
Check = Callable[[P_contra], Awaitable[None]]
"""Checks one property at a place. Raises AssertionError."""

ORDERS = "shop.Orders"
STOCK = "shop.Stock"
"""The services that the checks register."""


class Place(Protocol):
    """One store, empty at the start of each check.

    Attributes:
        patience_s: the longest time until a change is seen, a lease has expired or a call has failed, in the loop's
            time.
    """

    patience_s: float

    def open(self) -> Registry:
        """A new registry for this store, as in another process. The check closes it."""
        ...


class Offers(Place, Protocol):
    """A place for registries that only read, such as a file or DNS."""

    async def offer(self, service: str, endpoints: Sequence[Endpoint]) -> None:
        """Make the store list exactly these servers for the service."""
        ...


class Leases(Place, Protocol):
    """A place whose store notices dead servers."""

    async def crash(self, registry: Registry) -> None:
        """Simulate the death of the process that owns a registry: it neither renews nor removes its registrations.

        Its leases must expire within `patience_s`. The check leaves its ``register`` blocks and closes it afterwards,
        which may neither raise an error nor reach the store.
        """
        ...


class Outages(Place, Protocol):
    """A place whose store can be made unavailable."""

    async def stop_backend(self) -> None:
        """Make the store unavailable. Open connections break, and it may lose its data."""
        ...

    async def start_backend(self) -> None:
        """Make it available again, at the same address."""
        ...


class Store(Leases, Outages, Protocol):
    """A place with all of these features."""


def registration(
    port: int = 7001, *, service: str = ORDERS, weight: int = 100, zone: str = "a"
) -> Registration:
    """A registration with a value in every field."""
    endpoint = Endpoint.parse(f"tcp://127.0.0.1:{port}?weight={weight}&zone={zone}")
    return Registration(service, endpoint, version="2.1", instance=f"run-{port}", started_at=1_700_000_000.5)
