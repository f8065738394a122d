"""`Health`, the service that reports the status of a server's services.

It follows the gRPC health checking protocol: the empty name means the whole server, `check` of an unknown service
raises NOT_FOUND, and `watch` of one sends SERVICE_UNKNOWN and continues, in case the service is added.
"""

from __future__ import annotations

import enum
from collections.abc import AsyncIterator, Iterable

from rpcfw._core.interface import idempotent, local, service
from rpcfw._core.runtime.notifier import Notifier
from rpcfw.errors import Code, RpcError

__all__ = ["Health", "Status"]

HEALTH = "rpcfw.Health"
MAX_WATCHES = 1000
"""The limit of open watches at one server, as anybody may open them."""


class Status(enum.StrEnum):
    """The status of a service."""

    SERVING = "SERVING"
    NOT_SERVING = "NOT_SERVING"
    SERVICE_UNKNOWN = "SERVICE_UNKNOWN"


@service(HEALTH)
class Health:
    """Reports the status of the services of the server that serves it.

    Attributes:
        ended: the server is shutting down, so every service is NOT_SERVING.
    """

    def __init__(self, services: Iterable[str]) -> None:
        self._statuses = dict.fromkeys(services, Status.SERVING)
        self.ended = False
        self._watches = 0
        self._changed = Notifier()

    @idempotent
    async def check(self, service: str = "") -> Status:
        """The status of a service; the empty name means all of them together. NOT_FOUND for an unknown service."""
        status = self.status(service)
        if status is Status.SERVICE_UNKNOWN:
            raise RpcError(Code.NOT_FOUND, f"there is no service {service!r} here; there are {self._known()}")
        return status

    async def watch(self, service: str = "") -> AsyncIterator[Status]:
        """The status of a service, now and after each change, until the server shuts down."""
        if self._watches >= MAX_WATCHES:
            raise RpcError(
                Code.RESOURCE_EXHAUSTED,
                f"{MAX_WATCHES:,} watches are open here; use check instead",
                executed=False,
            )
        self._watches += 1
        try:
            told: Status | None = None
            while True:
                status = self.status(service)
                if status is not told:
                    told = status
                    yield status
                elif self.ended:
                    return
                else:
                    await self.changed()
        finally:
            self._watches -= 1

    @local
    def status(self, service: str = "") -> Status:
        """The status of a service; SERVICE_UNKNOWN for an unknown name."""
        if service:
            known = self._statuses.get(service, Status.SERVICE_UNKNOWN)
            return Status.NOT_SERVING if self.ended and known is Status.SERVING else known
        serves = not self.ended and all(status is Status.SERVING for status in self._statuses.values())
        return Status.SERVING if serves else Status.NOT_SERVING

    @local
    def set(self, service: str, status: Status) -> None:
        """Set the status of a service; the empty name means all services. Call it on the server's loop.

        Clients learn it by heartbeats, and call the service at other servers while it is NOT_SERVING.

        Raises:
            KeyError: this server has no such service.
            ValueError: the status is neither SERVING nor NOT_SERVING.
        """
        if status not in (Status.SERVING, Status.NOT_SERVING):
            raise ValueError(f"status={status!r} must be Status.SERVING or Status.NOT_SERVING")
        if service and service not in self._statuses:
            raise KeyError(f"there is no service {service!r} on this server; there are {self._known()}")
        for name in [service] if service else [*self._statuses]:
            self._statuses[name] = Status(status)
        self._changed.notify()

    @local
    def services(self) -> list[str]:
        """The names of all services."""
        return [*self._statuses]

    @local
    def unhealthy(self) -> list[str]:
        """The services that were set NOT_SERVING."""
        return [name for name, status in self._statuses.items() if status is not Status.SERVING]

    @local
    async def changed(self) -> None:
        """Wait until a status is set or the server shuts down."""
        await self._changed.next_change()

    @local
    def end(self) -> None:
        """The server shuts down: all services become NOT_SERVING, and watches end after sending that."""
        self.ended = True
        self._changed.notify()

    def _known(self) -> str:
        return ", ".join(sorted(self._statuses)) or "none"
