"""`PageServer` serves a few small pages over HTTP, for probes and metrics.

It uses aiohttp. Each connection is closed after one response, so that idle clients do not use up connections.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self
from urllib.parse import urlsplit

from rpcfw._core.endpoint import Endpoint
from rpcfw.transport import Listener, TcpTransport

if TYPE_CHECKING:
    from aiohttp import web

MAX_CONNECTIONS = 64
"""The maximum number of connections; further ones are closed at once."""
CONNECTION_S = 5.0
"""The maximum lifetime of a connection, whether or not the client is active."""
_SWEEP_S = 1.0
_MAX_LINE_BYTES = 2048
_MAX_HEADERS = 64
_ENDING_S = 1.0
_HEADERS = {"Cache-Control": "no-cache, no-store", "X-Content-Type-Options": "nosniff"}


class PageServer:
    """An HTTP server for GET and HEAD requests on a separate port. Use it with `async with`.

    Args:
        listen: the host and port. Port 0 selects a free port.
        pages: the handler for each path.
        what: the name of the pages in error messages, such as "probes".
        connection_s: the maximum lifetime of a connection, in seconds.

    Raises:
        ValueError: `listen` is not a host and a port.
        ImportError: aiohttp is not installed.
    """

    def __init__(
        self,
        listen: str,
        pages: dict[str, Callable[[web.BaseRequest], Awaitable[web.Response]]],
        *,
        what: str,
        connection_s: float = CONNECTION_S,
    ) -> None:
        _need_aiohttp(what)
        self._listen = _parsed(listen)
        self._pages = pages
        self._what = what
        self._connection_s = connection_s
        self._web: web.Server | None = None
        self._sockets: Listener | None = None
        self._since: dict[web.RequestHandler, float] = {}
        self._sweeper: asyncio.TimerHandle | None = None

    @property
    def address(self) -> str:
        """The host and port, such as `127.0.0.1:8080`. Once the server is listening, the actual port is used."""
        endpoint = self._listen if self._sockets is None else self._sockets.endpoint
        return endpoint.address.removeprefix("tcp://")

    async def __aenter__(self) -> Self:
        from aiohttp import web

        self._web = web.Server(
            self._answer,
            access_log=None,
            keepalive_timeout=self._connection_s,
            lingering_time=0.0,
            max_line_size=_MAX_LINE_BYTES,
            max_field_size=_MAX_LINE_BYTES,
            max_headers=_MAX_HEADERS,
        )
        try:
            accept: Any = self._accept  # a loop accepts protocols of either kind
            self._sockets = await TcpTransport().listen(self._listen, accept)
        except OSError as error:
            message = (error.strerror or str(error)).replace(" tcp://", " ", 1)
            raise OSError(error.errno, f"{self._what} {message}") from error
        self._sweep()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._sockets is not None
        assert self._web is not None
        if self._sweeper is not None:
            self._sweeper.cancel()
        self._sockets.close()
        try:
            self._web.pre_shutdown()
            await self._web.shutdown(_ENDING_S)
            await self._sockets.wait_closed()
        finally:
            self._since.clear()

    def _accept(self) -> asyncio.Protocol:
        assert self._web is not None
        return self._web() if len(self._web.connections) < MAX_CONNECTIONS else _Rejected()

    def _sweep(self) -> None:
        loop = asyncio.get_running_loop()
        self._close_expired(loop.time())
        self._sweeper = loop.call_later(_SWEEP_S, self._sweep)

    def _close_expired(self, now: float) -> None:
        assert self._web is not None
        self._since = {handler: self._since.get(handler, now) for handler in self._web.connections}
        for handler, since in self._since.items():
            if now - since >= self._connection_s:
                handler.force_close()

    async def _answer(self, request: web.BaseRequest) -> web.StreamResponse:
        from aiohttp import web

        if request.path not in self._pages:
            response = web.Response(
                status=404,
                text=f"page not found; available pages: {', '.join(self._pages)}\n",
                headers=_HEADERS,
            )
        elif request.method not in ("GET", "HEAD"):
            response = web.Response(
                status=405,
                text="only GET and HEAD are allowed\n",
                headers={**_HEADERS, "Allow": "GET, HEAD"},
            )
        else:
            response = await self._pages[request.path](request)
            response.headers.update(_HEADERS)
        response.force_close()  # so that no idle client keeps a connection
        return response


class _Rejected(asyncio.Protocol):
    """An asyncio protocol that closes a new connection because the connection limit has been reached."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


def _parsed(listen: str) -> Endpoint:
    with contextlib.suppress(ValueError):
        parts = urlsplit(f"tcp://{listen}")
        if parts.netloc == listen:
            return Endpoint.parse(f"tcp://{listen}")
    raise ValueError(f"{listen!r} is not a host and a port: write 127.0.0.1:8080 or [::1]:8080")


def _need_aiohttp(what: str) -> None:
    try:
        import aiohttp  # noqa: F401  # checked now, so that a missing library is an error at the start
    except ImportError as error:
        raise ImportError(f"{what} need aiohttp: pip install 'rpcfw[http]'", name="aiohttp") from error
