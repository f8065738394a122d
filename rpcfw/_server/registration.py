"""Registers the services of a server while it serves, and removes them before it drains.

So a server gets no calls before it is ready, and clients stop calling it before it ends. `registry` has the registries.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Awaitable, Callable, Mapping, Sequence
from types import MappingProxyType, TracebackType
from typing import Protocol, Self, runtime_checkable

from rpcfw._core.endpoint import NETWORK_SCHEMES, Endpoint
from rpcfw._core.interface import ServiceSpec
from rpcfw._core.runtime.clock import wall_clock
from rpcfw._core.text.logs import get_logger
from rpcfw.errors import Code, RpcError
from rpcfw.registry import Registration, Registry, open_registry
from rpcfw.registry.refusal import RefusedRegistration

logger = get_logger("rpcfw")

_RETRY_S = 1.0
"""The pause after a failed attempt to register."""
_WILDCARDS = ("0.0.0.0", "::", "")


@runtime_checkable
class ListeningServer(Protocol):
    """What a registration needs of a server."""

    @property
    def specs(self) -> Sequence[ServiceSpec]:
        """The services of the server."""
        ...

    @property
    def endpoints(self) -> Sequence[Endpoint]:
        """The endpoints it listens on."""
        ...

    @property
    def instance(self) -> str:
        """Identifies this run of the server."""
        ...

    def before_drain(self, leave: Callable[[], Awaitable[None]]) -> None:
        """Register a function to call before the server drains."""
        ...


class ServiceRegistration:
    """Registers all services of a server in one registry. Use it as ``async with``, inside the server's block.

    Entering does not fail when the registry cannot be reached: the server serves clients that know it, and is
    registered as soon as the registry is back.

    Attributes:
        registrations: the registrations of all services and endpoints.
        registered: set as soon as the registry has all of them.
    """

    def __init__(
        self,
        server: ListeningServer,
        registry: Registry,
        endpoints: Sequence[Endpoint],
        describe: Callable[[Endpoint], Endpoint],
        *,
        owns_registry: bool,
    ) -> None:
        self._server = server
        self._registry = registry
        self._owns_registry = owns_registry
        self._endpoints = endpoints
        self._describe = describe
        self._task: asyncio.Task[None] | None = None
        self._tried = asyncio.Event()
        self._leaving = asyncio.Event()
        self.registrations: tuple[Registration, ...] = ()
        self.registered = asyncio.Event()

    async def __aenter__(self) -> Self:
        try:
            self.registrations = self._make_registrations()
        except ValueError:
            if self._owns_registry:
                await self._registry.close()
            raise
        self._server.before_drain(self.leave)
        self._task = asyncio.get_running_loop().create_task(self._run(), name="rpcfw registration")
        tried = asyncio.ensure_future(self._tried.wait())
        try:
            await asyncio.wait([tried, self._task], return_when=asyncio.FIRST_COMPLETED)
        except BaseException:
            await self.leave()
            raise
        finally:
            tried.cancel()
        if self._task.done() and not self._leaving.is_set():
            await self.leave()
            await self._task  # raises its error
        self._task.add_done_callback(self._log_end)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.leave()

    def refusal(self, endpoint: str | Endpoint) -> str:
        """Why this kind of registry is read-only; empty if it is not. Can be called before the server serves."""
        given = [*self._endpoints, Endpoint.parse(endpoint)]
        names = [spec.name for spec in self._server.specs] or ["*"]
        refused = self._registry.register(Registration(names[0], given[0]))
        return refused.message if isinstance(refused, RefusedRegistration) else ""

    async def leave(self) -> None:
        """Remove the registrations. May be called again. Draining the server calls it first."""
        task = self._task
        if task is None:
            return
        self._leaving.set()
        if not self.registered.is_set():
            task.cancel()
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            task.cancel()
            raise
        if self._owns_registry:
            await self._registry.close()

    async def _run(self) -> None:
        """Register everything, wait for `leave`, and remove everything: in one task, as some registries need."""
        async with contextlib.AsyncExitStack() as stack:
            for registration in self.registrations:
                await self._enter(stack, registration)
            self.registered.set()
            self._tried.set()
            await self._leaving.wait()

    async def _enter(self, stack: contextlib.AsyncExitStack, registration: Registration) -> None:
        """Register once, and again after each failure.

        A registry retries within its own timeout and then raises, as callers of `Registry.register` want to know. A
        server has to go on, with any registry that follows the protocol, so the second loop is here.
        """
        is_logged = False
        while True:
            try:
                await stack.enter_async_context(self._registry.register(registration))
                if is_logged:
                    logger.info("%s is registered now", registration.key)
                return
            except RpcError as error:
                if error.code is not Code.UNAVAILABLE:
                    raise
                if not is_logged:
                    is_logged = True
                    logger.warning(
                        "%s is not registered yet: %s; trying again", registration.key, error.message
                    )
            self._tried.set()
            await asyncio.sleep(_RETRY_S)

    def _log_end(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            logger.error("%s is not registered any more: %s", self._server, error, exc_info=error)

    def _make_registrations(self) -> tuple[Registration, ...]:
        server = self._server
        if not server.endpoints:
            raise ValueError(
                f"{server!r} is not serving yet: enter it first, as in "
                "async with server, rpcfw.register(server, registry)"
            )
        endpoints = self._endpoints or server.endpoints
        for endpoint in endpoints:
            if endpoint.host in _WILDCARDS and endpoint.scheme in NETWORK_SCHEMES:
                raise ValueError(
                    f"{endpoint.address} is no address that a client can connect to: give the server's own with "
                    f"advertise=, such as {endpoint.scheme}://10.0.0.5:{endpoint.port}"
                )
        started_at = wall_clock()
        return tuple(
            Registration(spec.name, self._describe(endpoint), spec.version, server.instance, started_at)
            for spec in server.specs
            for endpoint in endpoints
        )


Membership = ServiceRegistration  # the older name


def register(
    server: ListeningServer,
    registry: Registry | str,
    *,
    advertise: str | Endpoint | Sequence[str | Endpoint] = (),
    weight: int | None = None,
    labels: Mapping[str, str] | None = None,
) -> ServiceRegistration:
    """Register all services of a server while the block runs.

        async with rpcfw.serve(Shop()) as server, rpcfw.register(server, "zeroconf://"):
            await server.wait_closed()

    Draining the server removes the registrations first, whatever started the drain.

    Args:
        server: must be serving when the block is entered.
        registry: an object, or a URL. A registry that is opened by URL is closed with the block.
        advertise: the endpoints for clients, if they differ from where the server listens: with 0.0.0.0, behind a proxy
            or a NAT.
        weight: its share of calls relative to other servers; by default that of the endpoint, which is usually 100.
        labels: zone, tag and other labels for routers. They are added to those of the endpoint.

    Raises:
        TypeError: an argument is of another type.
        ValueError: the URL is not that of a registry, or the weight is below 0. On entering: the server is not serving
            yet, or it listens on a wildcard address and `advertise` is missing.
        RpcError: FAILED_PRECONDITION if this kind of registry is read-only.
    """
    if not isinstance(server, ListeningServer):
        raise TypeError(
            f"{server!r} is not a server: serve it first, as in "
            "async with rpcfw.serve(...) as server, rpcfw.register(server, registry)"
        )
    _check_types(weight, labels)
    if weight is not None and weight < 0:
        raise ValueError(f"weight={weight!r} must be 0 or more; 100 is usual, and 0 gets no calls")
    given = [advertise] if isinstance(advertise, str | Endpoint) else advertise
    endpoints = [Endpoint.parse(endpoint) for endpoint in given]

    def describe(endpoint: Endpoint) -> Endpoint:
        described = MappingProxyType({**endpoint.labels, **(labels or {})})
        return dataclasses.replace(
            endpoint, weight=endpoint.weight if weight is None else weight, labels=described
        )

    opened = open_registry(registry) if isinstance(registry, str) else registry
    return ServiceRegistration(server, opened, endpoints, describe, owns_registry=isinstance(registry, str))


def _check_types(weight: object, labels: object) -> None:
    if weight is not None and (not isinstance(weight, int) or isinstance(weight, bool)):
        raise TypeError(f"weight={weight!r} must be a whole number, 0 or more; 100 is usual")
    is_text = isinstance(labels, Mapping) and all(
        isinstance(part, str) for pair in labels.items() for part in pair
    )
    if labels is not None and not is_text:
        raise TypeError(f'labels={labels!r} must be a mapping of text to text, such as {{"zone": "a"}}')
