"""The record types that a registry stores for leases, service registrations and name bindings."""

from __future__ import annotations

import dataclasses

from rpcfw.errors import Code
from rpcfw.naming.interface import Claim, Listed, Refusal
from rpcfw.registry import Registration


@dataclasses.dataclass(slots=True, eq=False)
class Lease:
    """A lease held by one process. Its registrations and name bindings are removed if it is not renewed in time."""

    id: str
    client: str
    number: int
    ends_at: float
    declared: dict[str, tuple[str, Registration]] = dataclasses.field(default_factory=dict)
    claims: dict[str, Claim] = dataclasses.field(default_factory=dict)
    lost: dict[str, tuple[int, str]] = dataclasses.field(default_factory=dict)
    """Names taken by other processes, with the claim number and the reason."""

    def refusals(self) -> list[Refusal]:
        """Return one error for each of this lease's names that another process has removed or taken over."""
        return [lost_name(name, message) for name, (_, message) in self.lost.items()]


@dataclasses.dataclass(slots=True)
class ServiceEntries:
    """The registrations of one service, each with its lease."""

    entries: dict[str, tuple[Listed, Lease]] = dataclasses.field(default_factory=dict)
    size: int = 0
    revision: int = 0
    listed: list[Listed] | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class NameEntry:
    """A registry entry that binds a name to a server. It records when the name was bound and which lease owns it."""

    registration: str
    bound_at: float
    lease: Lease


def lost_name(name: str, message: str) -> Refusal:
    """Return an ABORTED error for a name binding that another process has replaced or removed."""
    return Refusal(name, True, Code.ABORTED, message)
