"""`Http`, the server protocol that serves RPC methods as JSON over HTTP."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from rpcfw._core.checks.arguments import check_objects
from rpcfw._core.endpoint import Endpoint
from rpcfw._protocols.dispatcher.host import Host
from rpcfw._protocols.http.browsers import BrowserPolicy
from rpcfw._protocols.http.docs import Docs
from rpcfw._protocols.http.encodings import Encoding
from rpcfw._protocols.http.exchange import Exchange
from rpcfw._protocols.http.gateway import Gateway
from rpcfw._protocols.http.listening import HttpProtocol


class Http(HttpProtocol):
    """A server protocol that lets you call every method over HTTP, at ``POST /Service/method``.

    The server's middleware, limits, observers and graceful shutdown apply to HTTP calls too.

    Args:
        listen: A separate address for HTTP, such as ``"127.0.0.1:8080"`` or any endpoint URL. By default, HTTP shares
            the server's own ports and TLS settings.
        cors_origins: The origins that may call the server from a browser, such as ``"https://shop.example"``, or
            ``"*"`` for all.
        allowed_hosts: The names to accept in the Host header, in addition to ``localhost`` and IP addresses. If this is
            empty, only listeners on a loopback address check the header.
        encodings: Body formats to support in addition to JSON and msgpack.
        docs: Whether to serve ``/openapi.json`` and ``/docs``.
        title: The title of the OpenAPI document. Defaults to the names of the services.

    Raises:
        ValueError: `listen`, an origin or a host is invalid.

    Example:
        ```python
        server = rpcfw.serve(Greeter(), listen="tcp://127.0.0.1:7000", protocols=[rpcfw.http.Http()])
        ```
    """

    def __init__(
        self,
        listen: str | Endpoint | None = None,
        *,
        cors_origins: Sequence[str] = (),
        allowed_hosts: Sequence[str] = (),
        encodings: Sequence[Encoding] = (),
        docs: bool = True,
        title: str | None = None,
    ) -> None:
        super().__init__(listen)
        for attribute in ("encode", "decode"):
            check_objects(encodings, "encodings", attribute, "Cbor()")
        self.policy = BrowserPolicy(cors_origins, allowed_hosts)
        self._encodings = tuple(encodings)
        self.has_docs, self._title = docs, title
        self._gateway: Gateway

    def attach(self, host: Host) -> None:
        """Build the routes for a server's methods. Raises InterfaceError if a route is invalid."""
        super().attach(host)
        self._gateway = Gateway(host, self._encodings, Docs(host, self._title) if self.has_docs else None)

    def accept(self, first: bytes, endpoint: Endpoint) -> asyncio.BufferedProtocol | None:
        """Return an HTTP/1.1 connection if HTTP shares the server's ports and `first` starts a request."""
        return self.http1(endpoint) if self.listen is None and first[:3].isalpha() else None

    def handle(self, exchange: Exchange) -> None:
        """Handle an HTTP request."""
        if self.policy.allows(exchange):
            self._gateway(exchange)
