"""`NameServer`, a single-process registry that serves a `LeaseTable` as `NameService`.

It stores nothing on disk, because running servers register again immediately after a restart. For one lease duration
after startup, it reports that its data may be incomplete, and clients keep the servers they already know. This is
modelled on Eureka's self-preservation mode.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping, Sequence

from rpcfw._core.endpoint import Endpoint
from rpcfw._core.runtime.rng import new_rng
from rpcfw._server.server import Limits, Server
from rpcfw._server.server import serve as serve_service
from rpcfw.naming.interface import (
    DEFAULT_PORT,
    LEASE_S,
    Answer,
    Bound,
    Claim,
    Granted,
    NameService,
    Snapshot,
    Terms,
)
from rpcfw.naming.limits import RegistryLimits
from rpcfw.naming.requests import bound, check_lease, checked, client_of_call
from rpcfw.naming.streams import RegistryStatus, Streams
from rpcfw.naming.table import LeaseTable
from rpcfw.transport import Transport

_MAX_LATENESS_S = 0.2
"""If a timer is late by more than this many seconds, the process is assumed to have been paused or blocked."""


class NameServer(NameService):
    """The in-memory implementation of `NameService`. Use `serve` unless you need to run it in your own server.

    An instance must only be used on one event loop.

    Args:
        lease_s: how long a registration remains after its server has died, from 0.1 seconds to one day.
        bounds: the registry's resource limits.
        settling_s: how long after startup the data is reported as possibly incomplete. Defaults to `lease_s`.

    Attributes:
        run: a random ID that changes when the registry restarts.

    Example:
        ```python
        registry = NameServer(lease_s=5)
        async with rpcfw.serve(registry, listen="tcp://127.0.0.1:7400") as server:
            server.before_drain(registry.end)
            await server.wait_closed()
        ```
    """

    def __init__(
        self,
        *,
        lease_s: float = LEASE_S,
        bounds: RegistryLimits | None = None,
        settling_s: float | None = None,
    ) -> None:
        check_lease(lease_s)
        self.run = f"{new_rng().getrandbits(64):016x}"
        self._lease_s = lease_s
        self._bounds = bounds or RegistryLimits()
        self._streams = Streams(self.run, self._bounds, self._status)
        self._table = LeaseTable(lease_s, self._bounds, self._streams.wake)
        self._settling_s = lease_s if settling_s is None else settling_s
        self._settled_at: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._extended_last_time = False
        # Start the settling period. If no event loop is running yet, it starts on first use instead.
        with contextlib.suppress(RuntimeError):
            self._now()

    # ------------------------------------------------------------------------------------------------ leases

    async def register(
        self, lease: str, number: int, registrations: list[str], names: list[Claim]
    ) -> Granted:
        """Replace all registrations and name bindings that belong to a lease; see `NameService.register`."""
        read = checked(lease, registrations, names)
        refused = self._table.register(self._now(), client_of_call(), (lease, number), read, names)
        self._set_timer()
        return Granted(self._lease_s, refused)

    async def renew(self, lease: str, number: int) -> Granted | None:
        """Renew a lease. Returns None if the lease or sequence number is unknown."""
        refused = self._table.renew(self._now(), lease, number)
        return Granted(self._lease_s, refused) if refused is not None else None

    async def withdraw(self, lease: str, number: int) -> None:
        """Remove all registrations and name bindings that belong to a lease.

        The lease itself is kept until it expires, so that delayed requests can be rejected.
        """
        await self.register(lease, number, [], [])

    # ------------------------------------------------------------------------------------------------ streams

    def session(self) -> AsyncIterator[Terms]:
        """Yield the registry's instance ID and lease duration once, then keep the stream open until shutdown."""
        return self._streams.session(self._lease_s)

    def watch(self, service: str, run: str = "", revision: int = -1) -> AsyncIterator[Snapshot]:
        """Yield all registrations of a service, immediately and after each change."""
        return self._streams.watch(self._table, service, run, revision)

    # ------------------------------------------------------------------------------------------------ queries

    async def services(self) -> list[str]:
        """Return the names of all services that have registrations."""
        return self._table.services()

    async def find(self, name: str) -> Answer:
        """Find the server that a name is bound to."""
        now = self._now()
        binding = self._table.names.get(name)
        return Answer(bound(name, binding, now) if binding else None, self._settling_left_s(now))

    async def names(self) -> list[Bound]:
        """Return all bound names with their servers."""
        now = self._now()
        return [bound(name, binding, now) for name, binding in sorted(self._table.names.items())]

    async def unbind(self, name: str) -> bool:
        """Remove a name binding. Returns False if the name was not bound."""
        return self._table.unbind(name)

    # ------------------------------------------------------------------------------------------------ lifecycle

    async def end(self) -> None:
        """Close all open streams so that they do not delay a graceful shutdown.

        Clients continue to use the last list of servers that they received.
        """
        self._streams.end()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _now(self) -> float:
        """Return the current event loop time. The first call also starts the settling period (`settling_s`)."""
        now = asyncio.get_running_loop().time()
        if self._settled_at is None:
            self._settled_at = now + self._settling_s
        return now

    def _status(self) -> RegistryStatus:
        now = self._now()
        return RegistryStatus(now, self._settling_left_s(now))

    def _settling_left_s(self, now: float) -> float:
        assert self._settled_at is not None
        return max(0.0, self._settled_at - now)

    def _set_timer(self) -> None:
        ends_at = self._table.next_end()
        if self._timer is None and not self._streams.ended and ends_at < float("inf"):
            self._timer = asyncio.get_running_loop().call_at(ends_at, self._expire_leases, ends_at)

    def _expire_leases(self, due: float) -> None:
        self._timer = None
        now = asyncio.get_running_loop().time()
        # After a pause, renewals that arrived meanwhile are still unread, so all leases are extended. This never
        # happens twice in a row, because no lease would expire on an event loop that is always late.
        was_paused = now - due > _MAX_LATENESS_S
        extends_leases = was_paused and not self._extended_last_time
        self._extended_last_time = extends_leases
        if extends_leases:
            self._table.prolong(now)
        self._table.expire(now)
        self._set_timer()


def serve(
    listen: str | Endpoint | Sequence[str | Endpoint] = f"tcp://127.0.0.1:{DEFAULT_PORT}",
    *,
    lease_s: float = LEASE_S,
    bounds: RegistryLimits | None = None,
    limits: Limits | None = None,
    grace_s: float = 10.0,
    transports: Mapping[str, Transport] | None = None,
) -> Server:
    """Create a server that runs the built-in registry, like `rpcfw registry`.

    Args:
        listen: the endpoint or endpoints to listen on.
        lease_s: how long a registration remains after its server has died, in seconds.
        bounds: the registry's resource limits.
        limits: the server's limits. The defaults are high enough that `bounds` is reached first.
        grace_s: how long a graceful shutdown waits for calls in progress. Watches end immediately.
        transports: the transports by URL scheme. Defaults to the built-in transports.

    Raises:
        ValueError: if an endpoint or `lease_s` is invalid.

    Example:
        ```python
        async with rpcfw.naming.serve("tcp://10.0.0.5:7400") as server:
            await server.wait_closed()
        ```
    """
    service, bounds = NameServer(lease_s=lease_s, bounds=bounds), bounds or RegistryLimits()
    server = serve_service(
        service,
        listen=listen,
        # Each open stream counts as a running call. The 1000 is a margin for unary calls, such as renewals, when all
        # streams are in use.
        limits=limits or Limits(max_connections=bounds.max_leases, max_running=bounds.max_streams + 1000),
        grace_s=grace_s,
        transports=transports,
    )
    server.before_drain(service.end)
    return server
