"""Liveness and readiness probes of a server over HTTP, for Kubernetes and other process managers.

Paths and answers are those of Kubernetes' API server: ``/livez`` and ``/readyz`` answer 200 or 503, with a line for
each check if one fails or with ``?verbose``. The status of each service comes from `health`.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Awaitable, Callable, Iterator, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Protocol, Self

from rpcfw._core.endpoint import Endpoint
from rpcfw._protocols.http.page_server import PageServer
from rpcfw.health import Health, Status
from rpcfw.limiter.lag import LagMeter

if TYPE_CHECKING:
    from aiohttp import web

MAX_LAG_S = 1.0
"""The lag of the event loop above which the server counts as not alive: probes usually time out after a second."""
_LAG_INTERVAL_S = 0.25


class ProbedServer(Protocol):
    """What `Probes` needs of a server: a `Server`, or an object that represents several."""

    @property
    def health(self) -> Health:
        """The status of its services."""
        ...

    @property
    def endpoints(self) -> tuple[Endpoint, ...]:
        """The endpoints it listens on; empty before it does."""
        ...

    def before_drain(self, leave: Callable[[], Awaitable[None]]) -> None:
        """Register a function to call when the server begins to drain."""
        ...


class ProbedRegistration(Protocol):
    """What `Probes` needs of a registration: `rpcfw.register` returns one."""

    @property
    def registered(self) -> asyncio.Event:
        """Set as soon as the registry lists the server."""
        ...


@dataclasses.dataclass(frozen=True, slots=True)
class Check:
    """The result of one check.

    Attributes:
        name: the name of the check.
        problem: what is wrong, as a sentence; empty if the check has passed.
    """

    name: str
    problem: str = ""

    def __str__(self) -> str:
        return f"[-]{self.name} failed: {self.problem}" if self.problem else f"[+]{self.name} ok"


class ServerChecks:
    """The checks behind `Probes`, without HTTP. Internal: `rpcfw run` answers them from another thread."""

    def __init__(
        self,
        server: ProbedServer,
        memberships: Sequence[ProbedRegistration],
        max_lag_s: float | None = MAX_LAG_S,
    ) -> None:
        self._served = server
        self._memberships = memberships
        self._max_lag_s = max_lag_s
        self._lag = LagMeter(_LAG_INTERVAL_S)
        self._draining = False
        server.before_drain(self._begin_drain)

    def alive(self) -> list[Check]:
        """The checks of ``/livez``."""
        limit_s, lag_s = self._max_lag_s, self._lag.lag_s
        late = limit_s is not None and lag_s > limit_s
        problem = f"it lags by {lag_s * 1000:,.0f} ms; a handler blocks it, or the server is overloaded"
        return [Check("loop", problem if late else "")]

    def ready(self) -> list[Check]:
        """The checks of ``/readyz``."""
        served, health = self._served, self._served.health
        checks = [
            Check("listening", "" if served.endpoints else "the server does not listen yet"),
            Check("draining", "the server is shutting down" if self._draining or health.ended else ""),
        ]
        for name in health.services():
            status = health.status(name)
            checks.append(Check(f"service {name}", "" if status is Status.SERVING else status.value))
        if self._memberships:
            missing = sum(not membership.registered.is_set() for membership in self._memberships)
            problem = f"{missing} of {len(self._memberships)} registries do not list the server yet"
            checks.append(Check("registered", problem if missing else ""))
        return checks

    @contextlib.contextmanager
    def measuring_lag(self) -> Iterator[None]:
        """Measure the lag of the running loop during a ``with`` block."""
        self._lag.start()
        try:
            yield
        finally:
            self._lag.stop()

    async def _begin_drain(self) -> None:
        self._draining = True


class Probes(ServerChecks):
    """Answers ``/livez`` and ``/readyz`` for a server. Use it as ``async with``, best outside that of the server.

        server = rpcfw.serve(Shop())
        async with Probes(server), server:
            await server.wait_closed()

    In this order, the server is alive while it starts and drains, and ready in between. ``/livez`` answers 200 while
    the event loop does not lag. ``/readyz`` answers 200 while the server listens and does not drain, all its services
    are SERVING, and it is registered. ``/healthz`` is an old name of ``/livez``.

    The answers name services and their problems, and there is no login, so be careful with addresses other than
    loopback.

    Args:
        server: the server to check.
        listen: host and port; port 0 asks for a free one.
        memberships: the registrations that the server needs to be ready.
        max_lag_s: the average lag of the event loop, in seconds, above which the server is not alive; None for no
            limit.

    Raises:
        ValueError: `listen` is not a host and a port, or `max_lag_s` is not more than 0.
        ImportError: aiohttp is not installed.
    """

    def __init__(
        self,
        server: ProbedServer,
        listen: str = "127.0.0.1:8080",
        *,
        memberships: Sequence[ProbedRegistration] = (),
        max_lag_s: float | None = MAX_LAG_S,
    ) -> None:
        if max_lag_s is not None and not max_lag_s > 0:
            raise ValueError(f"max_lag_s={max_lag_s!r} must be more than 0 seconds, or None")

        async def alive() -> list[Check]:
            return self.alive()

        async def ready() -> list[Check]:
            return self.ready()

        self._pages = probe_pages(listen, alive, ready)
        super().__init__(server, memberships, max_lag_s)

    @property
    def address(self) -> str:
        """Host and port, the actual one once it listens: ``127.0.0.1:8080``."""
        return self._pages.address

    async def __aenter__(self) -> Self:
        await self._pages.__aenter__()
        self._lag.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._lag.stop()
        await self._pages.__aexit__(kind, error, trace)


def probe_pages(
    listen: str, alive: Callable[[], Awaitable[list[Check]]], ready: Callable[[], Awaitable[list[Check]]]
) -> PageServer:
    """Create the HTTP server that answers probes with the results of these functions. Internal."""

    async def answer(request: web.BaseRequest) -> web.Response:
        from aiohttp import web

        checks = await (ready if request.path == "/readyz" else alive)()
        status, text = _response(request.path[1:], checks, verbose="verbose" in request.query)
        return web.Response(status=status, text=text)

    return PageServer(listen, dict.fromkeys(("/livez", "/healthz", "/readyz"), answer), what="probes")


def _response(name: str, checks: Sequence[Check], *, verbose: bool) -> tuple[int, str]:
    """The HTTP status and the text of an answer."""
    passed = not any(check.problem for check in checks)
    if passed and not verbose:
        return 200, "ok\n"
    lines = [*map(str, checks), f"{name} check {'passed' if passed else 'failed'}"]
    return 200 if passed else 503, "".join(f"{line}\n" for line in lines)


__all__ = ["Check", "Probes"]
