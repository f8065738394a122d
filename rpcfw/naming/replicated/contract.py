"""The service through which members of a replicated registry forward requests to the leader.

Clients do not use it; they call `NameService` on any member. The names and fields here are part of the protocol.
"""

import dataclasses
from typing import Protocol

from rpcfw._core.interface import idempotent, service
from rpcfw.naming.interface import Claim, Granted


@dataclasses.dataclass(frozen=True, slots=True)
class Request:
    """A client's registration request, as forwarded to the leader; see `NameService.register`."""

    client: str
    lease: str
    number: int
    registrations: list[str]
    names: list[Claim]


@dataclasses.dataclass(frozen=True, slots=True)
class Renewal:
    """A client's request to renew a lease, as forwarded to the leader; see `NameService.renew`."""

    lease: str
    number: int


@dataclasses.dataclass(frozen=True, slots=True)
class Position:
    """The leader's current position in the log.

    Attributes:
        count: the number of commands that a member must apply to be up to date with all committed changes.
        clock: the registry's time.
    """

    count: int
    clock: float


@service("rpcfw.RegistryLeader")
class RegistryLeader(Protocol):
    """The RPC interface of a replicated registry's leader. Members that are not the leader raise `Redirect`."""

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
        """Remove a name binding, but only if its lease ID and sequence number match the given values."""
        ...

    @idempotent
    async def position(self) -> Position:
        """Return the current log position, after a majority has confirmed that this member is still the leader."""
        ...
