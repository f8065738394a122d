"""The service interfaces for clients and for other servers."""

from collections.abc import AsyncIterator
from typing import Annotated, Protocol

from pydantic import Field

import rpcfw
from examples.replication.active_active.data import Change, Write

Key = Annotated[str, Field(min_length=1, max_length=256)]
Value = Annotated[str, Field(max_length=16_384)]
Amount = Annotated[int, Field(ge=-(2**31), lt=2**31)]
Numbers = Annotated[dict[str, int], Field(max_length=1000)]


@rpcfw.service("replication.Shared")
class SharedService(Protocol):
    """Registers and counters. Each server answers from its local data and persists writes before confirming them."""

    async def write(self, key: Key, value: Value) -> None:
        """Set a register."""
        ...

    @rpcfw.idempotent
    async def read(self, key: Key) -> str | None:
        """Return the value of a register."""
        ...

    async def add(self, key: Key, amount: Amount = 1) -> int:
        """Add to a counter and return its new value."""
        ...

    @rpcfw.idempotent
    async def total(self, key: Key) -> int:
        """Return the value of a counter."""
        ...

    @rpcfw.idempotent
    async def lost(self) -> list[Write]:
        """Return the recent writes that were overwritten by a concurrent write."""
        ...


@rpcfw.service("replication.Changes")
class ChangesService(Protocol):
    """Changes for other servers (anti-entropy)."""

    @rpcfw.method(idempotent=True, subscription=False)
    def beyond(self, known: Numbers) -> AsyncIterator[Change]:
        """Stream the changes that the caller lacks, given its highest known change number per source."""
        ...
