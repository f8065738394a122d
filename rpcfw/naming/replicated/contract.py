"""The service through which members of a replicated registry forward requests to the leader.

Clients do not use it; they call `NameService` on any member. The names and fields here are part of the protocol.
"""

from __future__ import annotations

import dataclasses
from typing import Protocol

from rpcfw._core.interface import idempotent, service
from rpcfw.naming.interface import Claim, Granted


@dataclasses.dataclass(frozen=True, slots=True)
class Request:
    """A client's request to register; see `NameService.register`."""

    client: str
    lease: str
    number: int
    registrations: list[str]
    names: list[Claim]


@dataclasses.dataclass(frozen=True, slots=True)
class Renewal:
    """A client's renewal of a lease; see `NameService.renew`."""

    lease: str
    number: int


@dataclasses.dataclass(frozen=True, slots=True)
class Position:
    """The leader's current position in the log.

    Attributes:
        count: the number of commands that a member must have applied to know every confirmed change.
        clock: the registry's time.
    """

    count: int
    clock: float


@service("rpcfw.RegistryLeader")
class RegistryLeader(Protocol):
    """Requests that only the leader can serve. Other members answer with a `Redirect`."""

    @idempotent
    async def register(self, request: Request) -> Granted:
        """Replace all registrations and names under a lease; see `NameService.register`."""
        ...

    @idempotent
    async def renew(self, renewals: list[Renewal]) -> list[Granted | None]:
        """Renew several leases and return the result of `NameService.renew` for each."""
        ...

    @idempotent
    async def unbind(self, name: str, lease: str, number: int) -> None:
        """Remove a name if it is still bound by the `Claim` with the given number."""
        ...

    @idempotent
    async def position(self) -> Position:
        """Return the current log position, after a majority has confirmed that this member is still the leader."""
        ...
