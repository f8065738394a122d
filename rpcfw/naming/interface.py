"""The `NameService` interface of the built-in registry, and its messages.

Any rpcfw client can call it. The registry grants leases to servers and binds each name to one server, like the
registries of Jini and Java RMI. These classes are part of the protocol, so their names and fields must not change.
"""

import dataclasses
from collections.abc import AsyncIterator
from typing import Protocol

from rpcfw._core.interface import idempotent, service

REGISTRY = "rpcfw.Registry"
DEFAULT_PORT = 7400
LEASE_S = 10.0
"""The default time for which a registration remains after its server has died."""
ACCEPTS_CHANGES = "rpcfw-registry-changes"
"""The metadata key with which a watcher asks for changes instead of complete lists."""


@dataclasses.dataclass(frozen=True, slots=True)
class Terms:
    """The session parameters, which the registry sends to a client when a session starts.

    Attributes:
        run: an ID that changes when the registry restarts and loses its registrations.
        lease_s: the lease duration in seconds.
    """

    run: str
    lease_s: float


@dataclasses.dataclass(frozen=True, slots=True)
class Claim:
    """A request to bind a name to a server in the registry.

    Attributes:
        name: printable text of at most `MAX_NAME` characters.
        number: distinguishes this request from earlier requests by the same process for the same name.
        registration: the server to bind the name to, as returned by `Registration.to_json`.
        replace: whether the name may be taken from another process.
    """

    name: str
    number: int
    registration: str
    replace: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class Refusal:
    """A registration or name that the registry rejected.

    Attributes:
        what: the registration key or the name.
        is_name: whether `what` is a name.
        code: the numeric value of the error `Code`.
        message: the error message.
    """

    what: str
    is_name: bool
    code: int
    message: str


@dataclasses.dataclass(frozen=True, slots=True)
class Granted:
    """The registry's response to a request that creates or renews a lease.

    Attributes:
        lease_s: the lease duration in seconds.
        refused: the registrations and names that the registry rejected.
    """

    lease_s: float
    refused: list[Refusal] = dataclasses.field(default_factory=list)


@dataclasses.dataclass(frozen=True, slots=True)
class Listed:
    """One entry in the list of servers that a registry returns for a service.

    Attributes:
        address: the server's address.
        registration: the registration, as returned by `Registration.to_json`.
        put_at: the time of registration, in seconds on the registry's clock.
    """

    address: str
    registration: str
    put_at: float


@dataclasses.dataclass(frozen=True, slots=True)
class Snapshot:
    """The list of servers registered for a service at one point in time.

    Attributes:
        revision: a number that changes whenever the registrations change. It is valid until the registry restarts.
        now: the time on the registry's clock.
        settling_s: the remaining seconds during which the list may be incomplete after a registry restart.
        registrations: the registrations, or None if the client already has this revision.
        is_alone: whether this member of a replicated registry has lost contact with the others, so its data may be
            stale.
        removed: None if `registrations` is the complete list. Otherwise, the addresses that were removed since the
            stream's previous item, and `registrations` only has the new and changed entries.
    """

    revision: int
    now: float
    settling_s: float
    registrations: list[Listed] | None
    is_alone: bool = False
    removed: list[str] | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class Bound:
    """A name and the server it is bound to. `age_s` is the age of the binding in seconds."""

    name: str
    registration: str
    age_s: float


@dataclasses.dataclass(frozen=True, slots=True)
class Answer:
    """The result of looking up a name with `NameService.find`.

    `bound` is None if the name is not bound. If `settling_s` is above 0, the registry's data may be incomplete, and the
    name may still appear later.
    """

    bound: Bound | None
    settling_s: float


@service(REGISTRY)
class NameService(Protocol):
    """The RPC interface of the built-in registry. It stores registrations and names while their leases are renewed."""

    def session(self) -> AsyncIterator[Terms]:
        """Yield the registry's instance ID and lease duration once, then keep the stream open until shutdown."""
        ...

    @idempotent
    async def register(
        self, lease: str, number: int, registrations: list[str], names: list[Claim]
    ) -> Granted:
        """Replace all service registrations and name bindings that belong to a lease.

        Args:
            lease: the lease ID, which must be unguessable. The lease is created if it does not exist.
            number: a sequence number that increases with each change, used to reject delayed requests.
            registrations: the registrations, as returned by `Registration.to_json`. Each one replaces another process's
                registration of the same endpoint.
            names: the names to bind.

        Raises:
            RpcError: with code ABORTED for a delayed request, RESOURCE_EXHAUSTED if a limit is reached, or
                INVALID_ARGUMENT for an invalid registration or name.
        """
        ...

    @idempotent
    async def renew(self, lease: str, number: int) -> Granted | None:
        """Renew a lease. Returns None if the lease or sequence number is unknown; you must then register again."""
        ...

    @idempotent
    async def withdraw(self, lease: str, number: int) -> None:
        """Remove all service registrations and name bindings that belong to a lease."""
        ...

    def watch(self, service: str, run: str = "", revision: int = -1) -> AsyncIterator[Snapshot]:
        """Yield all registrations of a service, immediately and after each change. Changes may be combined.

        To resume a watch without receiving the same list again, pass the last `run` and `revision` that you saw. To
        receive only the changes after the first list, send the metadata `rpcfw-registry-changes`.
        """
        ...

    @idempotent
    async def services(self) -> list[str]:
        """Return the names of all services that have registrations."""
        ...

    @idempotent
    async def find(self, name: str) -> Answer:
        """Find the server that a name is bound to."""
        ...

    @idempotent
    async def names(self) -> list[Bound]:
        """Return all bound names with their servers."""
        ...

    @idempotent
    async def unbind(self, name: str) -> bool:
        """Remove a name, regardless of which process bound it. Returns False if it was not bound."""
        ...
