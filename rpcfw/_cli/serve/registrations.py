"""What `rpcfw run` does besides serving: registers the server, and answers health probes.

Both work for one server and for a group of workers. How a server registers is in `rpcfw._server.registration`, and what
probes answer in `rpcfw.probes`.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Self

from rpcfw._cli.notation import DEFAULT_ENDPOINT
from rpcfw._cli.output import CommandError, Exit, say
from rpcfw._cli.serve.server_hint import LOOPBACK
from rpcfw._core.endpoint import NETWORK_SCHEMES, Endpoint
from rpcfw._core.endpoint import without_password as shown

if TYPE_CHECKING:
    from rpcfw import Server
    from rpcfw._server.registration import ServiceRegistration
    from rpcfw.probes import ServerChecks


@dataclasses.dataclass(frozen=True, slots=True)
class RegistrationOptions:
    """How a server is found and probed.

    Attributes:
        register: URLs of registries.
        advertise: endpoints for clients; empty for those where the server listens.
        weight: share of calls; None for the weight of its endpoints.
        labels: such as zone and version.
        probes: host and port for liveness and readiness over HTTP; empty for none.
    """

    register: Sequence[str] = ()
    advertise: Sequence[str] = ()
    weight: int | None = None
    labels: Mapping[str, str] = dataclasses.field(default_factory=dict)
    probes: str = ""

    def __post_init__(self) -> None:
        told = "--advertise" if self.advertise else "--weight" if self.weight is not None else ""
        told = told or ("--label" if self.labels else "")
        if told and not self.register:
            raise CommandError(
                f"{told} is about registration: name a registry with --register URL", Exit.USAGE
            )


class Registrations:
    """The registrations and probes of a server. Enter it before the server starts, and leave it after the server has
    ended.

    Registrations begin with `register` and end when the server starts to drain.

    Raises:
        CommandError: an option cannot be used.
    """

    def __init__(self, server: Server, options: RegistrationOptions) -> None:
        from rpcfw._server.registration import register

        self._server = server
        self._options = options
        self._stack = contextlib.AsyncExitStack()
        self._memberships: list[tuple[str, ServiceRegistration]] = []
        try:
            for url in options.register:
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
        """Check that the server can register, before anything listens on these endpoints.

        Raises:
            CommandError: clients could not connect to these endpoints, or a registry accepts no registrations.
        """
        endpoints = [_parsed(url) for url in listen]
        if self._memberships and not self._options.advertise:
            for endpoint in endpoints:
                _refuse_wildcard(endpoint)
        for url, membership in self._memberships:
            why = membership.refusal(endpoints[0] if endpoints else DEFAULT_ENDPOINT)
            if why:
                raise CommandError(f"--register {shown(url)}: {why}")

    def checks(self) -> ServerChecks:
        """Create the liveness and readiness checks of the server and its registrations."""
        from rpcfw.probes import ServerChecks

        return ServerChecks(self._server, [membership for _, membership in self._memberships])

    async def answer_probes(self) -> None:
        """Answer probes on the running loop until this context is left, if the options ask for it."""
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
        """Register at all registries. Call it once the server accepts calls. Where a registry cannot be reached, this
        is retried in the background.

        Raises:
            CommandError: clients could not connect to the server's endpoints.
            RpcError: a registry accepts no registrations.
        """
        if self._memberships and not self._options.advertise:
            for endpoint in self._server.endpoints:
                _refuse_wildcard(endpoint)
        entering = (self._stack.enter_async_context(membership) for _, membership in self._memberships)
        for outcome in await asyncio.gather(*entering, return_exceptions=True):
            if isinstance(outcome, asyncio.CancelledError):
                return  # the server has started to drain, which ended the registration
            if isinstance(outcome, BaseException):
                raise outcome
        for url, membership in self._memberships:
            if membership.registered.is_set():
                say(f"registered at {shown(url)}")
            else:
                say(f"not registered at {shown(url)} yet: it cannot be reached; retrying")


@contextlib.contextmanager
def probe_errors(listen: str) -> Iterator[None]:
    """Convert the errors of starting probes at this address to CommandError."""
    try:
        yield
    except ValueError as error:
        raise CommandError(f"--probes {error}", Exit.USAGE) from error
    except ImportError as error:
        raise CommandError(str(error)) from error
    except OSError as error:
        raise CommandError(f"--probes {listen}: {error.strerror or error}") from error


def labels_of(pairs: Sequence[str]) -> dict[str, str]:
    """Parse labels written as ``key=value``. Raises CommandError for anything else."""
    for pair in pairs:
        if not pair.partition("=")[0] or "=" not in pair:
            raise CommandError(f"--label {pair!r} is not key=value", Exit.USAGE)
    return dict(pair.split("=", 1) for pair in pairs)


def _parsed(url: str) -> Endpoint:
    try:
        return Endpoint.parse(url)
    except ValueError as error:
        raise CommandError(str(error), Exit.USAGE) from None


def _refuse_wildcard(endpoint: Endpoint) -> None:
    if endpoint.host in LOOPBACK and endpoint.scheme in NETWORK_SCHEMES:
        raise CommandError(
            f"{endpoint.address} is no address that clients can connect to: say where this server is with "
            f"--advertise {endpoint.scheme}://HOST:{endpoint.port}",
            Exit.USAGE,
        )
