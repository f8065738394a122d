"""Parses HTTP/1.1 requests with httptools, and adds the size limits and framing checks that httptools lacks."""

from __future__ import annotations

from typing import Final, Generic, NamedTuple, Protocol, TypeVar

import httptools

from rpcfw._protocols.http.errors import HttpError
from rpcfw._protocols.http.exchange import add_header

MAX_TARGET_BYTES: Final = 8 * 1024
MAX_HEADERS: Final = 100
_MAX_LENGTH_DIGITS: Final = 32

T = TypeVar("T")


class RequestHead(NamedTuple):
    """The request line and headers of an HTTP request."""

    method: str
    target: str
    headers: dict[str, str]
    is_http11: bool
    keep_alive: bool


class RequestEvents(Protocol[T]):
    """The callbacks of a `RequestReader`. `T` is the object that represents one request."""

    def on_request_begin(self) -> None:
        """Handle the first byte of a request."""

    def on_request(self, head: RequestHead, /) -> T:
        """Handle the request line and headers, and return the object to pass to the other callbacks."""
        ...

    def on_body(self, exchange: T, data: bytes, /) -> None:
        """Handle a part of the request body."""

    def on_request_end(self, exchange: T, /) -> None:
        """Handle the end of the request."""


class RequestReader(Generic[T]):
    """Parses the requests on one connection. The methods whose names start with ``on_`` are called by httptools.

    Attributes:
        exchange: The request whose body is being read, if any.
    """

    def __init__(self, events: RequestEvents[T], max_header_bytes: int) -> None:
        self.exchange: T | None = None
        self._events = events
        self._max_header_bytes = max_header_bytes
        self._parser = httptools.HttpRequestParser(self)
        self._target = b""
        self._headers: dict[str, str] = {}
        self._header_count = self._header_bytes = self._pending_bytes = 0
        self._is_upgrade = False

    def feed(self, data: bytes) -> None:
        """Parse received data. Raises HttpError if a request is invalid or exceeds a limit."""
        self._pending_bytes += len(data)
        while data:
            try:
                self._parser.feed_data(data)
                break
            except httptools.HttpParserUpgrade as upgrade:
                data = self._decline_upgrade() + data[upgrade.args[0] :]
            except httptools.HttpParserCallbackError as error:
                raise error.__context__ or error from None
            except httptools.HttpParserError as error:
                raise HttpError(400, f"invalid HTTP request: {error}") from None
        # httptools buffers a header, trailer or chunk extension without calling back until it is complete.
        if self._pending_bytes > self._max_header_bytes + MAX_TARGET_BYTES:
            raise self._headers_too_large()

    def _decline_upgrade(self) -> bytes:
        """Replace the parser after an Upgrade header, and return a request head that prepares it for the body.

        httptools skips the body of such a request, but Java's HttpClient and ``curl --http2`` send one.
        """
        self._parser, self._is_upgrade = httptools.HttpRequestParser(self), False
        names = [name for name in ("content-length", "transfer-encoding") if name in self._headers]
        framing = "".join(f"{name}: {self._headers[name]}\r\n" for name in names)
        return f"POST / HTTP/1.1\r\n{framing}\r\n".encode()

    def on_message_begin(self) -> None:
        if self.exchange is None:
            self._target, self._headers = b"", {}
            self._header_count = self._header_bytes = 0
            self._events.on_request_begin()

    def on_url(self, part: bytes) -> None:
        if self.exchange is None:
            self._target += part
            if len(self._target) > MAX_TARGET_BYTES:
                raise HttpError(
                    414, f"the URL is longer than {MAX_TARGET_BYTES:,} bytes; send the data in the body"
                )

    def on_header(self, name: bytes, value: bytes) -> None:
        if self.exchange is None:  # trailers are ignored
            self._header_count += 1
            self._header_bytes += len(name) + len(value)
            if self._header_count > MAX_HEADERS or self._header_bytes > self._max_header_bytes:
                raise self._headers_too_large()
            add_header(self._headers, name, value)

    def on_headers_complete(self) -> None:
        self._pending_bytes = 0
        if self.exchange is not None:
            return
        parser, headers = self._parser, self._headers
        version, encoding = parser.get_http_version(), headers.get("transfer-encoding")
        if version not in ("1.1", "1.0"):
            raise HttpError(505, f"HTTP/{version} is not supported here; use HTTP/1.1")
        if encoding is not None and (encoding.lower() != "chunked" or version == "1.0"):
            raise HttpError(400, "Transfer-Encoding must be 'chunked', and requires HTTP/1.1")
        if len(headers.get("content-length", "")) > _MAX_LENGTH_DIGITS:
            raise HttpError(400, f"Content-Length has more than {_MAX_LENGTH_DIGITS} digits")
        if "," in headers.get("host", "," if version == "1.1" else ""):
            raise HttpError(400, "the request must have exactly one Host header")
        try:
            target = self._target.decode()
        except UnicodeDecodeError:
            raise HttpError(400, "the URL is not valid UTF-8; percent-encode it") from None
        if target[0] != "/" and "://" in target:  # the absolute form, which proxies use
            headers["host"], _, rest = target.partition("://")[2].partition("/")
            target = f"/{rest}"
        self._is_upgrade = parser.should_upgrade()
        head = RequestHead(
            parser.get_method().decode(), target, headers, version == "1.1", parser.should_keep_alive()
        )
        self.exchange = self._events.on_request(head)

    def on_body(self, data: bytes) -> None:
        assert self.exchange is not None
        self._pending_bytes = 0
        self._events.on_body(self.exchange, data)

    def on_message_complete(self) -> None:
        self._pending_bytes = 0
        if self.exchange is not None and not self._is_upgrade:
            exchange, self.exchange = self.exchange, None
            self._events.on_request_end(exchange)

    def _headers_too_large(self) -> HttpError:
        limits = f"{MAX_HEADERS} headers or {self._max_header_bytes:,} bytes"
        return HttpError(431, f"the request headers exceed the limit of {limits}")
