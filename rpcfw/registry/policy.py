"""The interface of every registry: servers register their services in it, and clients watch them."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from rpcfw.registry.registration import Registration


class Registry(Protocol):
    """Knows which servers offer which services. One object serves one event loop; its first use opens connections.

    While a registry cannot be reached, watchers keep what they know, and registrations are made again as soon as it
    can. Only `close` ends a watch or a registration that is in progress.

    A registry that polls may also define ``def resolve_now(self, service: str) -> None``. Clients call it when they
    lose a server, and every second while a listed server is unavailable or none is listed. It must not block, and has
    to limit the rate of its own requests.
    """

    @property
    def problem(self) -> str:
        """Why the registry cannot be reached, as a sentence; empty while it can."""
        ...

    def register(self, registration: Registration) -> AbstractAsyncContextManager[None]:
        """Register a service while the block runs.

        Entering returns once the registry has the registration, or raises RpcError UNAVAILABLE after the registry's own
        timeout. While the block runs, the lease is renewed, and the registration is made again after an outage. Leaving
        removes it, and does not raise when the registry cannot be reached: its lease then expires.
        """
        ...

    def watch(self, service: str) -> AsyncGenerator[frozenset[Registration], None]:
        """All registrations of a service, as soon as they are known and again after each change.

        Each item is a full snapshot, which differs from the one before; several changes may come as one. The iterator
        does not end, and does not raise while the registry cannot be reached. Close it with ``aclose``, or cancel the
        task that waits in it.
        """
        ...

    async def services(self) -> frozenset[str]:
        """The names of all registered services. Raises RpcError UNAVAILABLE or UNIMPLEMENTED."""
        ...

    async def close(self) -> None:
        """Close the connections and end the watches. May be called again."""
        ...
