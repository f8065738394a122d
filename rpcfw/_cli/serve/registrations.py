"""Service registration and health probes for `rpcfw run`, for a single server or a group of workers.

The implementations are in `rpcfw._server.registration` and `rpcfw.probes`.
"""

import asyncio
import contextlib
from collections.abc import Iterator, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Self

from rpcfw._cli.hints import LOOPBACK
from rpcfw._cli.notation import DEFAULT_ENDPOINT
from rpcfw._cli.output import CommandError, Exit, as_usage_error, say
from rpcfw._core.endpoint import NETWORK_SCHEMES, Endpoint, configured_endpoint
from rpcfw._core.endpoint import without_password as shown
from rpcfw._core.server_settings import ServerSettings

if TYPE_CHECKING:
    from rpcfw import Server
    from rpcfw._server.registration import ServiceRegistration
    from rpcfw.probes import ServerChecks


class Registrations:
    """An async context manager that registers a server for service discovery and serves its health checks.

    Enter it before the server starts and exit it after the server stops. Registrations last from the call to `register`
    until the server begins its graceful shutdown.

    Raises:
        CommandError: If an option is invalid.
    """

    def __init__(self, server: Server, options: ServerSettings) -> None:
        from rpcfw._server.registration import register

        self._server = server
        self._options = options
        self._stack = contextlib.AsyncExitStack()
        self._memberships: list[tuple[str, ServiceRegistration]] = []
        try:
            for url in options.registries:
                membership = register(
                    server,
                    url,
                    advertise=options.advertise,
                    weight=options.weight,
                    labels=options.labels,
                )
                self._memberships.append((url, membership))
        except ValueError as error:
            raise CommandError(str(error), Exit.USAGE) from error
        except ImportError as error:
            raise CommandError(str(error)) from error

    def check(self, listen: Sequence[str]) -> None:
        """Check that the server's addresses can be published to the service registries. Call this before listening.

        Raises:
            CommandError: If clients could not connect to the endpoints, or a registry is read-only.
        """
        endpoints = [_parsed(url) for url in listen]
        if self._requires_specific_address():
            for endpoint in endpoints:
                _reject_wildcard(endpoint)
        for url, membership in self._memberships:
            why = membership.refusal(endpoints[0] if endpoints else DEFAULT_ENDPOINT)
            if why:
                raise CommandError(f"--register {shown(url)}: {why}")

    def _requires_specific_address(self) -> bool:
        if self._options.advertise:
            return False
        return not all(membership.resolves_wildcards for _, membership in self._memberships)

    def checks(self) -> ServerChecks:
        """Create the liveness and readiness checks of the server and its registrations."""
        from rpcfw.probes import ServerChecks

        return ServerChecks(self._server, [membership for _, membership in self._memberships])

    async def answer_probes(self) -> None:
        """If health probes are enabled, serve them on the running event loop until this context exits."""
        if listen := self._options.probes:
            from rpcfw.probes import Probes

            memberships = [membership for _, membership in self._memberships]
            with probe_errors(listen):
                probes = Probes(self._server, listen, memberships=memberships)
                await self._stack.enter_async_context(probes)
            say(f"probes: http://{probes.address}/livez and /readyz")

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._stack.aclose()

    async def register(self) -> None:
        """Register with all registries, retrying unreachable ones in the background.

        Call this once the server accepts calls.

        Raises:
            CommandError: If clients could not connect to the server's endpoints.
            RpcError: If a registry is read-only.
        """
        if self._requires_specific_address():
            for endpoint in self._server.endpoints:
                _reject_wildcard(endpoint)
        entering = (self._stack.enter_async_context(membership) for _, membership in self._memberships)
        for outcome in await asyncio.gather(*entering, return_exceptions=True):
            if isinstance(outcome, asyncio.CancelledError):
                return  # the server has started to drain, which ended the registration
            if isinstance(outcome, BaseException):
                raise outcome
        for url, membership in self._memberships:
            if membership.registered.is_set():
                say(f"registered at {shown(url)}")
            elif not membership.registrations:
                say(
                    f"not registered at {shown(url)} yet: the server has no address that other hosts can reach"
                )
            else:
                say(f"not registered at {shown(url)} yet: the registry is unreachable; retrying")

    def update(self) -> None:
        """Publish the server's current services and versions to all registries, in the background."""
        for _, membership in self._memberships:
            membership._update()


@contextlib.contextmanager
def probe_errors(listen: str) -> Iterator[None]:
    """Convert errors from starting the probe server to CommandError."""
    try:
        yield
    except ValueError as error:
        raise CommandError(f"--probes {error}", Exit.USAGE) from error
    except OSError as error:
        raise CommandError(f"--probes {listen}: {error.strerror or error}") from error


def _parsed(url: str) -> Endpoint:
    with as_usage_error(ValueError):
        return configured_endpoint(url)


def _reject_wildcard(endpoint: Endpoint) -> None:
    # The keys of `LOOPBACK` are the wildcard addresses.
    if endpoint.host in LOOPBACK and endpoint.scheme in NETWORK_SCHEMES:
        raise CommandError(
            f"cannot register the wildcard address {endpoint.address} because clients cannot connect to it; "
            f"specify a reachable address with --advertise {endpoint.scheme}://HOST:{endpoint.port}",
            Exit.USAGE,
        )
