"""Serves the OpenAPI document at /openapi.json, and Swagger UI at /docs."""

# pyright: reportGeneralTypeIssues=false
# Pyright puts the base's keyword-only fields before those of _DocumentCall, but msgspec puts them last.

from __future__ import annotations

import asyncio
import functools
import importlib.util
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from rpcfw._core.budget import LARGE_BYTES
from rpcfw._core.codec import encode_json
from rpcfw._core.metadata import Metadata
from rpcfw._core.reflection import REFLECTION
from rpcfw._protocols.dispatcher import ServedMethod
from rpcfw._protocols.dispatcher.host import Host
from rpcfw._protocols.http.calls import ExchangeContext
from rpcfw._protocols.http.errors import JSON_HEADERS, HttpError, send_error
from rpcfw._protocols.http.exchange import Exchange
from rpcfw._protocols.http.headers import headers_of

_FILES: Final = {
    "/docs": ("docs.html", "text/html"),
    "/docs/docs.js": ("docs.js", "text/javascript"),
    "/docs/swagger-ui-bundle.js": ("swagger-ui-bundle.js", "text/javascript"),
    "/docs/swagger-ui.css": ("swagger-ui.css", "text/css"),
}
DOCS_PATHS: Final = frozenset(["/openapi.json", "/docs/", *_FILES])
_POLICY: Final = (
    "default-src 'self'; img-src 'self' data: blob:; style-src 'self' 'unsafe-inline'; frame-ancestors 'none'"
)
"""The content security policy of the viewer, which prevents requests to other hosts."""


class Docs:
    """Serves the API documentation of a server."""

    def __init__(self, host: Host, build: Callable[[], object]) -> None:
        self._host = host
        self._build = build
        self._encoded = b""
        self._building = asyncio.Lock()
        self._tasks: set[asyncio.Task[None]] = set()

    def serve(self, exchange: Exchange, metadata: bytes) -> bool:
        """Respond to a request for the documentation. Return False if the request is for another path.

        Raises:
            HttpError: The request does not use GET or HEAD.
        """
        if exchange.path not in DOCS_PATHS:
            return False
        if exchange.method not in ("GET", "HEAD"):
            raise HttpError(
                405, f"{exchange.method} is not allowed for this path; use GET", [("allow", "GET, HEAD")]
            )
        if exchange.path == "/openapi.json":  # it reveals as much as reflection, so it needs the same access
            call = _DocumentCall(exchange, self._host.dispatcher, metadata, document=self._document)
            self._host.dispatcher.dispatch(call, f"{REFLECTION}/list", lambda _: (), metadata=metadata)
        elif exchange.path == "/docs/":
            exchange.respond(307, [("location", "../docs")], b"")
        else:
            task = asyncio.create_task(_send_file(exchange, *_FILES[exchange.path]))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return True

    async def _document(self) -> bytes:
        """Return the encoded document. The first call builds it in a thread, because that can take a second."""
        async with self._building:
            if not self._encoded:
                self._encoded = encode_json(await asyncio.to_thread(self._build))
        return self._encoded


class _DocumentCall(ExchangeContext, eq=False, kw_only=True):
    """A call of the reflection service that responds with the OpenAPI document instead of its result."""

    document: Callable[[], Awaitable[bytes]]

    def set_reply_metadata(self, metadata: Metadata) -> None:
        """Send the metadata that middleware sets as response headers."""
        self.exchange.extra_headers = [*self.exchange.extra_headers, *headers_of(metadata)]

    async def reply(self, method: ServedMethod, result: Any, /) -> None:
        """Send the document."""
        body = await self.document()
        if root := self.exchange.root_path:
            body = b'%b,"servers":%b}' % (body[:-1], encode_json([{"url": quote(root)}]))
        self._hold(len(body))
        self.sent(len(body))
        self.exchange.respond(200, JSON_HEADERS, body)


async def _send_file(exchange: Exchange, name: str, media_type: str) -> None:
    """Send a file of the viewer in pieces, so that a slow client does not hold a copy of it in memory."""
    try:
        data = await asyncio.to_thread(_read, name)
    except OSError:
        send_error(exchange, HttpError(501, "/docs requires Swagger UI; run: pip install 'rpcfw[http]'"))
        return
    headers = {"content-type": f"{media_type}; charset=utf-8", "content-security-policy": _POLICY}
    exchange.start(200, [*headers.items(), ("cache-control", "max-age=600")])
    for start in range(0, len(data) if exchange.method == "GET" else 0, LARGE_BYTES):
        exchange.write(data[start : start + LARGE_BYTES])
        await exchange.drain()
    exchange.end()


@functools.cache
def _read(name: str) -> bytes:
    """Return the content of a file of the viewer. Raises OSError if Swagger UI is not installed."""
    package = importlib.util.find_spec("swagger_ui")  # importing it would load Jinja and PyYAML
    if package is None or package.origin is None:
        raise FileNotFoundError("swagger_ui")
    folder = Path(package.origin).parent / "static" if name.startswith("swagger") else Path(__file__).parent
    return (folder / name).read_bytes()
