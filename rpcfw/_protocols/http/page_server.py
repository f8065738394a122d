"""`PageServer` serves a few small pages over HTTP, for probes and metrics.

Each connection is closed after one response, so that idle clients do not use up connections.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import Awaitable, Callable, Mapping
from types import TracebackType
from typing import NamedTuple, Self
from urllib.parse import urlsplit

from rpcfw._core.endpoint import Endpoint
from rpcfw._core.text.logs import get_logger
from rpcfw._protocols.dispatcher.connection_set import ConnectionSet
from rpcfw._protocols.http.connection import Http1Connection, HttpSettings
from rpcfw._protocols.http.exchange import Exchange, Headers
from rpcfw.transport import Listener, TcpTransport

logger = get_logger("rpcfw")

MAX_CONNECTIONS = 64
"""The maximum number of connections. Further ones receive a 503 response."""
CONNECTION_S = 5.0
"""The default timeout for receiving a request, and for producing its response."""
_MAX_HEADER_BYTES = 16 * 1024
_CLOSE_TIMEOUT_S = 1.0


class Page(NamedTuple):
    """The body, status and headers of an HTTP response."""

    body: bytes
    status: int = 200
    headers: Headers = (("content-type", "text/plain; charset=utf-8"),)


@dataclasses.dataclass(frozen=True)
class _Limits:
    """The `TimeLimits` of a connection that serves a single request."""

    handshake_timeout_s: float
    stall_s: float
    max_connections: int = MAX_CONNECTIONS
    keepalive_s: float | None = None
    keepalive_timeout_s: float = 0.0
    idle_s: float | None = None
    max_age_s: float | None = None


class PageServer:
    """An HTTP server for GET and HEAD requests on a separate port. Use it with `async with`.

    Args:
        listen: the host and port. Port 0 selects a free port.
        pages: the handler for each path.
        what: the name of the pages in error messages, such as "probes".
        connection_s: the timeout for receiving a request, and for producing its response, in seconds.

    Raises:
        ValueError: `listen` is not a host and a port.
    """

    def __init__(
        self,
        listen: str,
        pages: Mapping[str, Callable[[Exchange], Awaitable[Page]]],
        *,
        what: str,
        connection_s: float = CONNECTION_S,
    ) -> None:
        self._listen = _parse_address(listen)
        self._pages = pages
        self._what = what
        self._limits = _Limits(connection_s, connection_s)
        self._connections = ConnectionSet()
        self._listener: Listener | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def address(self) -> str:
        """The host and port, such as `127.0.0.1:8080`. Once the server is listening, the actual port is used."""
        endpoint = self._listen if self._listener is None else self._listener.endpoint
        return endpoint.address.removeprefix("tcp://")

    async def __aenter__(self) -> Self:
        self._connections = connections = ConnectionSet()
        settings = HttpSettings(
            self._handle,
            connections,
            self._limits,
            _MAX_HEADER_BYTES,
            lambda: MAX_CONNECTIONS - len(connections),
            keep_alive=False,
        )
        try:
            self._listener = await TcpTransport().listen(self._listen, lambda: Http1Connection(settings))
        except OSError as error:
            # Show the address as the user has written it, without the scheme that `_parse_address` adds.
            message = (error.strerror or str(error)).replace(" tcp://", " ", 1)
            raise OSError(error.errno, f"{self._what} {message}") from error
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._listener is not None
        self._listener.close()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=_CLOSE_TIMEOUT_S)
        for task in self._tasks:
            task.cancel()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                await self._connections.close()
        await self._listener.wait_closed()

    def _handle(self, exchange: Exchange) -> None:
        task = asyncio.get_running_loop().create_task(self._respond(exchange))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _respond(self, exchange: Exchange) -> None:
        if exchange.path not in self._pages:
            page = Page(f"page not found; available pages: {', '.join(self._pages)}\n".encode(), 404)
        elif exchange.method not in ("GET", "HEAD"):
            page = Page(b"only GET and HEAD are allowed\n", 405)
            exchange.extra_headers = [("allow", "GET, HEAD")]
        else:
            try:
                async with asyncio.timeout(self._limits.stall_s):
                    page = await self._pages[exchange.path](exchange)
            except Exception:
                logger.exception("failed to serve %s", exchange.path)
                page = Page(b"internal server error\n", 500)
        exchange.respond(page.status, [*page.headers, ("cache-control", "no-cache, no-store")], page.body)


def _parse_address(listen: str) -> Endpoint:
    with contextlib.suppress(ValueError):
        if urlsplit(f"tcp://{listen}").netloc == listen:
            return Endpoint.parse(f"tcp://{listen}")
    raise ValueError(
        f"{listen!r} is not a host and a port; use an address such as 127.0.0.1:8080 or [::1]:8080"
    )
