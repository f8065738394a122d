"""`Health`, the service that reports the status of a server's services.

The service follows the gRPC health checking protocol. An empty service name refers to the whole server. For an unknown
service, `check` raises NOT_FOUND, while `watch` sends SERVICE_UNKNOWN and stays open in case the service is added
later.
"""

import contextlib
import difflib
import enum
from collections.abc import AsyncIterator, Iterable
from typing import Any

from rpcfw._core.call import current_call, serving
from rpcfw._core.interface import idempotent, local, service
from rpcfw._core.results import context_of
from rpcfw._core.runtime.notifier import Notifier
from rpcfw._core.runtime.running_loop import running_loop
from rpcfw._imports import _keeper
from rpcfw.errors import Code, RpcError

__all__ = ["Health", "Status"]

HEALTH = "rpcfw.Health"
WATCH = f"{HEALTH}/watch"
_PROBES = ("liveness", "readiness", "startup")
# An open watch keeps its service name in memory, even an unknown one, so the length is limited.
_MAX_NAME = 1024
_RAFT_PEER = "raft.Peer"
"""The service through which Raft members reach each other. It keeps serving while the server is not ready."""
MAX_WATCHES = 1000
"""A server allows this many open `Health.watch` streams, or twice its `max_connections` if that is more."""


class Status(enum.StrEnum):
    """The health status of a service."""

    SERVING = "SERVING"
    NOT_SERVING = "NOT_SERVING"
    SERVICE_UNKNOWN = "SERVICE_UNKNOWN"


@service(HEALTH)
class Health:
    """The built-in health check service, which reports the status of each service on a server.

    Attributes:
        ended: Whether the server is shutting down, in which case every service is NOT_SERVING.

    Example:
        ```python
        server.health.set("shop.Orders", Status.NOT_SERVING)
        ```
    """

    def __init__(self, services: Iterable[str]) -> None:
        self._statuses = dict.fromkeys(services, Status.SERVING)
        self.ended = False
        self._is_leaving = False  # see `_fail_checks`
        self._unready: frozenset[str] = frozenset()  # the Raft members without a majority
        # `_server/readiness.py` maps each failing readiness check to its name here.
        self._failing: dict[object, str] = {}
        self._custom: dict[str, Status] = {}  # the names that are not services
        # The server sets `_max_watches` and `_dispatcher` afterwards, in `_protocols/dispatcher/host.py`.
        self._watches, self._max_watches = 0, MAX_WATCHES
        self._dispatcher: Any = None
        self._changed = Notifier()

    @idempotent
    async def check(self, service: str = "") -> Status:
        """Return the status of a service, or of the whole server if the name is empty.

        Fails with NOT_FOUND if the service is unknown.
        """
        status = self.status(service)
        hidden = _hidden_from_caller()
        if status is Status.SERVICE_UNKNOWN or service in hidden:
            raise RpcError(
                Code.NOT_FOUND, f"unknown service {service!r}; available services: {self._known(hidden)}"
            )
        return status

    async def watch(self, service: str = "") -> AsyncIterator[Status]:
        """Stream the current status of a service and every change to it, until the server shuts down."""
        if len(service) > _MAX_NAME:
            raise RpcError(
                Code.INVALID_ARGUMENT, f"the name {service!r:.40} exceeds {_MAX_NAME:,} characters"
            )
        if self._watches >= self._max_watches:
            raise RpcError(
                Code.RESOURCE_EXHAUSTED,
                f"too many open health watch streams (limit: {self._max_watches:,}); poll with check() instead",
                executed=False,
            )
        is_hidden = service in _hidden_from_caller()
        self._watches += 1
        # A remote watch has its own limit and adds no load, so it does not count as one of the server's running calls.
        # If the program calls this method directly, there is no such call to subtract.
        dispatcher = None
        with contextlib.suppress(LookupError):
            if current_call().method.path == WATCH:
                dispatcher = self._dispatcher
        if dispatcher:
            dispatcher._free_slot()
        try:
            last_sent: Status | None = None
            while True:
                status = Status.SERVICE_UNKNOWN if is_hidden else self.status(service)
                if status is not last_sent:
                    last_sent = status
                    yield status
                elif self.ended:
                    return
                else:
                    await self.changed()
        finally:
            self._watches -= 1
            if dispatcher:
                dispatcher.running += 1

    @local
    def status(self, service: str = "") -> Status:
        """Return the status of a service, or SERVICE_UNKNOWN if there is no such service."""
        is_ending = self.ended or self._is_leaving
        if service in self._custom:
            return Status.NOT_SERVING if is_ending else self._custom[service]
        if service:
            known = self._statuses.get(service, Status.SERVICE_UNKNOWN)
            is_down = is_ending or ((self._unready or self._failing) and service != _RAFT_PEER)
            return Status.NOT_SERVING if is_down and known is Status.SERVING else known
        serves = not (is_ending or self._unready or self._failing) and all(
            status is Status.SERVING for status in self._statuses.values()
        )
        return Status.SERVING if serves else Status.NOT_SERVING

    @local
    def set(self, service: str, status: Status) -> None:
        """Set the status of a service, or of all services if the name is empty.

        You can call this from any thread. Clients receive the status through heartbeats, and send their calls to
        other servers while the service is NOT_SERVING.

        You can also set a name that is not a service, such as ``liveness``. It does not affect the server's status.

        Raises:
            KeyError: The name looks like that of a service, but the server has no such service.
            ValueError: The status is neither SERVING nor NOT_SERVING.
        """
        if status not in (Status.SERVING, Status.NOT_SERVING):
            raise ValueError(f"status must be Status.SERVING or Status.NOT_SERVING, got {status!r}")
        if not service or service in self._statuses:
            self._statuses |= dict.fromkeys([service] if service else self._statuses, Status(status))
        elif service in self._custom or self._is_custom(service):
            self._custom[service] = Status(status)
        else:
            raise KeyError(
                f"unknown service {service!r} on this server; available services: {self._known()}; "
                "for a status of your own, use a lowercase name that resembles none of them"
            )
        loop = None if self._dispatcher is None else self._dispatcher._loop
        if loop is not None and loop.is_running() and loop is not running_loop():
            loop.call_soon_threadsafe(self._changed.notify)
        else:
            self._changed.notify()

    @local
    def services(self) -> list[str]:
        """Return the names of all services."""
        return [*self._statuses]

    @local
    def unhealthy(self) -> list[str]:
        """Return the names of the services that were set to NOT_SERVING."""
        return [name for name, status in self._statuses.items() if status is not Status.SERVING]

    @local
    async def changed(self) -> None:
        """Wait until a status is set or the server shuts down."""
        await self._changed.next_change()

    @local
    def end(self) -> None:
        """Mark the server as shutting down.

        All services become NOT_SERVING. Each open `watch` stream sends this status and then ends.
        """
        self.ended = True
        self._changed.notify()

    def _fail_checks(self) -> None:
        """Fail all health checks during the shutdown delay.

        Heartbeats do not report this, because a client behind a load balancer has no other address to try.
        """
        self._is_leaving = True
        self._changed.notify()

    def _set_ready(self, member: str, is_ready: bool) -> None:
        """Record whether a Raft member on this server has a majority.

        This affects health checks but not heartbeats, so clients still reach the member and follow its redirects.

        `Server` passes this method to each of its Raft members as a callback.
        """
        self._unready = self._unready - {member} if is_ready else self._unready | {member}
        self._changed.notify()

    def _not_ready(self) -> list[str]:
        """Return the services that were set to NOT_SERVING, or all services while a readiness check fails.

        A worker process of ``rpcfw run`` includes this list in its status reports.
        """
        return self.services() if self._failing else self.unhealthy()

    def _to_avoid(self) -> list[str]:
        """Return the services that heartbeats tell clients to avoid.

        Failing readiness checks do not count on a Raft member, because clients must still reach it if it is the leader.
        """
        return self.unhealthy() if _RAFT_PEER in self._statuses else self._not_ready()

    def _is_custom(self, name: str) -> bool:
        """Return whether a name is unlikely to be a misspelled service."""
        last = name.rpartition(".")[2]
        known = [each.rpartition(".")[2].lower() for each in self._statuses]
        is_standard = last.lower() in _PROBES or name.startswith("grpc.")
        looks_like_service = last[:1].isupper() or difflib.get_close_matches(last.lower(), known, cutoff=0.8)
        return is_standard or not looks_like_service

    def _known(self, hidden: Iterable[str] = ()) -> str:
        return ", ".join(sorted(self._statuses.keys() - hidden)) or "none"


def _hidden_from_caller() -> frozenset[str]:
    """Return the services that `expose` hides from the current call, if that is a remote health check."""
    context = context_of(serving())
    return frozenset() if context is None else context._hidden_services()


_keeper.keep(__name__)  # restores this module if a test resets `sys.modules`
