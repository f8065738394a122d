"""Serves the OpenAPI document, and Swagger UI at /docs."""

# pyright: reportGeneralTypeIssues=false
# Pyright puts the base's keyword-only fields before those of _DocumentCall, but msgspec puts them last.

import asyncio
import functools
import html
import importlib.util
import re
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from rpcfw._core.budget import LARGE_BYTES
from rpcfw._core.codec import encode_json
from rpcfw._core.failures.public import with_advice
from rpcfw._core.metadata import Metadata
from rpcfw._core.reflection import REFLECTION
from rpcfw._protocols.dispatcher import ServedMethod
from rpcfw._protocols.dispatcher.host import Host
from rpcfw._protocols.http.calls import ExchangeContext
from rpcfw._protocols.http.errors import JSON_HEADERS, HttpError, send_error
from rpcfw._protocols.http.exchange import Exchange
from rpcfw._protocols.http.headers import headers_of
from rpcfw._protocols.http.schemas.security import provider_origins

_POLICY: Final = (
    "default-src 'self'; img-src 'self' data: blob:; style-src 'self' 'unsafe-inline'; frame-ancestors 'none'"
)
"""The content security policy of the viewer, which prevents requests to other hosts."""


class _File(NamedTuple):
    name: str
    media_type: str
    policy: str = _POLICY


_PAGE: Final = "docs.html"
_FILES: Final = {
    "/docs": _File(_PAGE, "text/html"),
    "/docs/docs.js": _File("docs.js", "text/javascript"),
    "/docs/swagger-ui-bundle.js": _File("swagger-ui-bundle.js", "text/javascript"),
    "/docs/swagger-ui.css": _File("swagger-ui.css", "text/css"),
}
_REDIRECT_PATH: Final = "/docs/oauth2-redirect"
"""Where an identity provider returns the user. FastAPI has the same path, so a registered redirect URI still works."""
_REDIRECT_PAGE: Final = _File(
    "oauth2-redirect.html",
    "text/html",
    "default-src 'none'; script-src 'unsafe-inline'; frame-ancestors 'none'",
)


def check_document_url(url: object) -> None:
    """Raise ValueError unless the OpenAPI document can be served at a path."""
    if not (isinstance(url, str) and re.fullmatch(r"(/[A-Za-z0-9._~-]+)+", url)) or url in _FILES:
        raise ValueError(
            f"openapi_url must be a path such as '/api/openapi.json', got {url!r}; to serve none, pass docs=False"
        )


class Docs:
    """Serves the API documentation of a server.

    Args:
        host: The server.
        build: Returns the OpenAPI document.
        url: The path of the document.
        schemes: The security schemes that the application has declared.

    Attributes:
        paths: The paths that `serve` responds to.
    """

    def __init__(
        self, host: Host, build: Callable[[], object], url: str, schemes: Mapping[str, dict[str, Any]]
    ) -> None:
        self._host = host
        self._build = build
        self._url = url
        self._files = dict(_FILES)
        if schemes:
            self._files[_REDIRECT_PATH] = _REDIRECT_PAGE
        if origins := provider_origins(schemes):
            policy = f"{_POLICY}; connect-src 'self' {' '.join(origins)}"
            self._files["/docs"] = _FILES["/docs"]._replace(policy=policy)
        self.paths = frozenset([url, "/docs/", *self._files])
        self._encoded = b""
        self._building = asyncio.Lock()
        self._tasks: set[asyncio.Task[None]] = set()

    def serve(self, exchange: Exchange, metadata: bytes) -> bool:
        """Respond to a request for the documentation. Return False if the request is for another path.

        Raises:
            HttpError: The request does not use GET or HEAD.
        """
        if exchange.path not in self.paths:
            return False
        if exchange.method not in ("GET", "HEAD"):
            raise HttpError(
                405, f"{exchange.method} is not allowed for this path; use GET", [("allow", "GET, HEAD")]
            )
        # The document reveals as much as reflection, so it runs as a call of that service, with its access rules.
        if exchange.path == self._url:
            call = _DocumentCall(exchange, self._host.dispatcher, metadata, document=self._document)
            self._host.dispatcher.dispatch(call, f"{REFLECTION}/list", lambda _: (), metadata=metadata)
        elif exchange.path == "/docs/":
            exchange.respond(307, [("location", "../docs")], b"")
        else:
            task = asyncio.create_task(_send_file(exchange, self._files[exchange.path], self._url))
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
            # Add a member before the closing brace, so that the cached document need not be encoded again.
            body = b'%b,"servers":%b}' % (body[:-1], encode_json([{"url": quote(root)}]))
        # Count the body toward the memory budget, and report its size to observers.
        self._hold(len(body))
        self.sent(len(body))
        self.exchange.respond(200, JSON_HEADERS, body)


async def _send_file(exchange: Exchange, file: _File, document_url: str) -> None:
    """Send a file of the viewer in pieces, so that a slow client does not hold a copy of it in memory."""
    try:
        data = await asyncio.to_thread(_read, file.name)
    except OSError:
        error = HttpError(501, "/docs requires Swagger UI")
        send_error(exchange, with_advice(error, "run: pip install 'rpcfw[http]'"))
        return
    if file.name == _PAGE:  # the URL is relative, because a proxy may add a prefix
        data = data.replace(b"DOCUMENT_URL", html.escape(f".{document_url}").encode())
    headers = {"content-type": f"{file.media_type}; charset=utf-8", "content-security-policy": file.policy}
    exchange.start(200, [*headers.items(), ("cache-control", "max-age=600")])
    if exchange.method == "GET":
        for start in range(0, len(data), LARGE_BYTES):
            exchange.write(data[start : start + LARGE_BYTES])
            await exchange.drain()
    exchange.end()


@functools.cache
def _read(name: str) -> bytes:
    """Return the content of a file of the viewer. Raises OSError if Swagger UI is not installed."""
    package = importlib.util.find_spec("swagger_ui")  # importing it would load Jinja and PyYAML
    if package is None or package.origin is None:
        raise FileNotFoundError("swagger_ui")
    # docs.html and docs.js are part of rpcfw. The other files come from Swagger UI.
    if name.startswith("docs."):
        return Path(__file__).with_name(name).read_bytes()
    return (Path(package.origin).parent / "static" / name).read_bytes()
