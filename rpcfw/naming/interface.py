"""The service of rpcfw's own registry, `NameService`, and its messages.

Any rpcfw client can call it. The registry grants leases to servers, and binds each name to one server, like the
registries of Jini and Java RMI. The classes here are part of the protocol: their names and fields must not change.
"""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncIterator
from typing import Protocol

from rpcfw._core.interface import idempotent, service

REGISTRY = "rpcfw.Registry"
DEFAULT_PORT = 7400
LEASE_S = 10.0
"""How long a registration remains after its server has died, by default."""


@dataclasses.dataclass(frozen=True, slots=True)
class Terms:
    """The first message of a session.

    Attributes:
        run: identifies this run of the registry. A new run has lost all registrations.
        lease_s: length of a lease.
    """

    run: str
    lease_s: float


@dataclasses.dataclass(frozen=True, slots=True)
class Claim:
    """A request to bind a name.

    Attributes:
        name: printable text of at most `MAX_NAME` characters.
        number: distinguishes this claim from earlier ones of the same process for the same name.
        registration: the server to bind it to, in the form of `Registration.to_json`.
        replace: whether the name may be taken from another process.
    """

    name: str
    number: int
    registration: str
    replace: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class Refusal:
    """A registration or name that the registry does not keep.

    Attributes:
        what: the key of the registration, or the name.
        is_name: whether it is a name.
        code: the reason, as a number of `Code`.
        message: the reason as a sentence.
    """

    what: str
    is_name: bool
    code: int
    message: str


@dataclasses.dataclass(frozen=True, slots=True)
class Granted:
    """A lease of `lease_s` seconds was granted or renewed for everything except what is in `refused`."""

    lease_s: float
    refused: list[Refusal] = dataclasses.field(default_factory=list)


@dataclasses.dataclass(frozen=True, slots=True)
class Listed:
    """A registration in a snapshot.

    Attributes:
        address: the server's address.
        registration: in the form of `Registration.to_json`.
        put_at: when it was made, in seconds of the registry's clock.
    """

    address: str
    registration: str
    put_at: float


@dataclasses.dataclass(frozen=True, slots=True)
class Snapshot:
    """All registrations of a service.

    Attributes:
        revision: changes with the registrations, within one run of the registry.
        now: the time on the registry's clock.
        settling_s: above 0 after a restart of the registry: for this number of seconds the list may be incomplete.
        registrations: None if the client has this revision already.
        is_alone: the registry has lost contact with the other members of a replicated registry, so its data may be old.
    """

    revision: int
    now: float
    settling_s: float
    registrations: list[Listed] | None
    is_alone: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class Bound:
    """A name and the server it is bound to; `age_s` is the number of seconds since then."""

    name: str
    registration: str
    age_s: float


@dataclasses.dataclass(frozen=True, slots=True)
class Answer:
    """The result of `find`. None when the name is not bound, or while `settling_s` is above 0 perhaps not yet."""

    bound: Bound | None
    settling_s: float


@service(REGISTRY)
class NameService(Protocol):
    """Keeps the registrations of services and the names of single servers while their leases are renewed."""

    def session(self) -> AsyncIterator[Terms]:
        """Send the terms once, and keep the stream open. It ends when the registry shuts down."""
        ...

    @idempotent
    async def register(
        self, lease: str, number: int, registrations: list[str], names: list[Claim]
    ) -> Granted:
        """Keep exactly these registrations and names under a lease, and remove all others that it had.

        Args:
            lease: the lease's ID, which nobody else can guess. An unknown lease is created.
            number: grows with each change, so that a delayed request is refused (ABORTED).
            registrations: in the form of `Registration.to_json`. Each replaces another process's registration of the
                same endpoint.
            names: the names to bind.

        RESOURCE_EXHAUSTED at a limit; INVALID_ARGUMENT for an invalid registration or name.
        """
        ...

    @idempotent
    async def renew(self, lease: str, number: int) -> Granted | None:
        """Renew a lease. None when the registry does not know it with this number: register again."""
        ...

    @idempotent
    async def withdraw(self, lease: str, number: int) -> None:
        """Remove everything under a lease."""
        ...

    def watch(self, service: str, run: str = "", revision: int = -1) -> AsyncIterator[Snapshot]:
        """All registrations of a service, at once and again after each change. Several changes may come as one.

        A client that resumes gives the run and the revision it knows, and does not get the same list again.
        """
        ...

    @idempotent
    async def services(self) -> list[str]:
        """The names of all services that have registrations."""
        ...

    @idempotent
    async def find(self, name: str) -> Answer:
        """Find the server that a name is bound to."""
        ...

    @idempotent
    async def names(self) -> list[Bound]:
        """All names and their servers."""
        ...

    @idempotent
    async def unbind(self, name: str) -> bool:
        """Remove a name, whichever process has bound it. False when it was not bound."""
        ...
