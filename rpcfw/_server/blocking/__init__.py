"""`BlockingServer` and `BlockingRegistration`, the server API for programs without asyncio."""

from __future__ import annotations  # `inspect.signature` would fail on the names under TYPE_CHECKING

import math
from types import TracebackType
from typing import TYPE_CHECKING, Self

from rpcfw._core.checks.arguments import check_number
from rpcfw._core.endpoint import Endpoint
from rpcfw._server.blocking.thread import ServerThread

if TYPE_CHECKING:
    from rpcfw._server.registration import ServiceRegistration
    from rpcfw._server.server import Server
    from rpcfw.health import Health
    from rpcfw.registry import Registration


class BlockingServer:
    """A server for synchronous code. Create one with `rpcfw.blocking.serve`.

    Its event loop runs in a background thread, which does not keep the program alive. You can call its methods from
    any thread, and from a signal handler.

    Example:
        ```python
        with rpcfw.blocking.serve(Shop(), listen="tcp://127.0.0.1:7000") as server:
            server.wait_closed()
        ```

    Attributes:
        server: The asynchronous server.
    """

    def __init__(self, server: Server) -> None:
        self.server = server
        self._thread = ServerThread(server)

    def __repr__(self) -> str:
        return repr(self.server).replace("<Server", "<BlockingServer", 1)

    @property
    def endpoints(self) -> tuple[Endpoint, ...]:
        """The endpoints that the server listens on, with their actual port numbers."""
        return self.server.endpoints

    @property
    def endpoint(self) -> Endpoint:
        """The first endpoint that the server listens on."""
        if not self.endpoints:
            raise RuntimeError("this server is not listening; call start() before you read its endpoint")
        return self.server.endpoint

    @property
    def health(self) -> Health:
        """The health status of the services."""
        return self.server.health

    def start(self) -> Self:
        """Start the server, and return once it listens. Does nothing if the server has already started.

        Raises:
            OSError: An endpoint cannot be bound.
            ValueError: An endpoint is invalid.
            RuntimeError: The server has shut down, or has failed to start before.
        """
        self._thread.start()
        return self

    def wait_closed(self, timeout_s: float | None = None) -> bool:
        """Wait until the server has shut down. Returns False if it is still running after `timeout_s` seconds.

        Exceptions from the lifespan propagate.
        """
        return self._thread.wait_closed(math.inf if timeout_s is None else timeout_s)

    def drain(self, grace_s: float | None = None) -> None:
        """Shut down gracefully, and wait until the server has stopped. See `rpcfw.Server.drain`.

        In one of the server's own handlers, this only starts the shutdown.

        Args:
            grace_s: The grace period in seconds. Defaults to the server's `grace_s`.
        """
        if grace_s is not None:
            check_number(grace_s, "grace_s")
        self._thread.stop(grace_s, is_immediate=False)

    def close(self) -> None:
        """Cancel the running calls and stop the server, even during a graceful shutdown. See `rpcfw.Server.close`."""
        self._thread.stop(0.0, is_immediate=True)

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.drain()


class BlockingRegistration:
    """A context manager that keeps a blocking server registered. Create one with `rpcfw.blocking.register`.

    Entering succeeds even if the registry is unreachable. The server then registers when the registry is back.

    Example:
        ```python
        with server, rpcfw.blocking.register(server, "zeroconf://") as registration:
            registration.wait_registered()
        ```
    """

    def __init__(self, server: BlockingServer, registration: ServiceRegistration) -> None:
        self._thread = thread_of(server)
        self._registration = registration

    @property
    def registrations(self) -> tuple[Registration, ...]:
        """One registration for each service and endpoint."""
        return self._registration.registrations

    def wait_registered(self, timeout_s: float | None = None) -> bool:
        """Wait until the registry has accepted all registrations.

        Returns False after `timeout_s` seconds, or if the server shuts down first.
        """
        registered = self._registration.registered
        if not registered.is_set():
            self._thread.run(registered.wait, math.inf if timeout_s is None else timeout_s)
        return registered.is_set()

    def leave(self) -> None:
        """Remove the registrations. A graceful shutdown does this too. It is safe to call it more than once."""
        self._thread.leave(self._registration)

    def __enter__(self) -> Self:
        self._thread.enter(self._registration, "rpcfw.blocking.register(server, url)")
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.leave()


def thread_of(server: BlockingServer) -> ServerThread:
    """Return the thread that runs a blocking server."""
    return server._thread
