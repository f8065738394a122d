"""The services: one for clients, one for the other servers."""

from __future__ import annotations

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
    """Registers and counters. Any server answers from what it knows, and keeps what it has confirmed."""

    async def write(self, key: Key, value: Value) -> None:
        """Set a register."""
        ...

    @rpcfw.idempotent
    async def read(self, key: Key) -> str | None:
        """What a register holds."""
        ...

    async def add(self, key: Key, amount: Amount = 1) -> int:
        """Change a counter, and see what it shows now."""
        ...

    @rpcfw.idempotent
    async def total(self, key: Key) -> int:
        """What a counter shows."""
        ...

    @rpcfw.idempotent
    async def lost(self) -> list[Write]:
        """The latest writes that this server has seen lose against one whose writer did not know of them."""
        ...


@rpcfw.service("replication.Changes")
class ChangesService(Protocol):
    """Changes for other servers (anti-entropy)."""

    @rpcfw.idempotent
    def beyond(self, known: Numbers) -> AsyncIterator[Change]:
        """The changes that a server lacks which knows each source up to these numbers."""
        ...
