"""Parses HTTP/1.1 requests with httptools, and adds the size limits and framing checks that httptools lacks."""

import functools
import itertools
from typing import Final, Protocol

import httptools

from rpcfw._core.speedups.choice import append_pair
from rpcfw._protocols.http.errors import HttpError
from rpcfw._protocols.http.exchange import HeaderDecoder

MAX_TARGET_BYTES: Final = 8 * 1024
MAX_HEADERS: Final = 100
# httptools accepts any number of leading zeros in Content-Length, but `int` rejects very long strings.
_MAX_LENGTH_DIGITS: Final = 32


class RequestEvents[T](Protocol):
    """The callbacks of a `RequestReader`. `T` is the object that represents one request."""

    def on_request(
        self, method: str, target: str, headers: dict[str, str], is_http11: bool, keep_alive: bool, /
    ) -> T:
        """Handle the request line and headers, and return the object to pass to the other callbacks."""
        ...

    def on_body(self, exchange: T, data: bytes, /) -> None:
        """Handle a part of the request body."""

    def on_request_end(self, exchange: T, /) -> None:
        """Handle the end of the request."""


class RequestReader[T]:
    """Parses the requests on one connection. The methods whose names start with ``on_`` are called by httptools.

    Attributes:
        exchange: The request whose body is being read, if any.
        memo: The `Exchange.memo` of the latest request.
        is_between_requests: Whether the data so far ends with a complete request, so that the next byte starts one.
    """

    def __init__(self, events: RequestEvents[T], max_header_bytes: int) -> None:
        self.exchange: T | None = None
        self.is_between_requests = True
        self.memo: dict[object, object] = {}
        self._events = events
        self._max_header_bytes = max_header_bytes
        # Up to this size, a request line with its headers cannot exceed either size limit.
        self._unchecked_bytes = min(max_header_bytes, MAX_TARGET_BYTES)
        self._target: list[bytes] = []
        # `on_url` and `on_header` are not methods, which saves a Python call for each header.
        self.on_url = self._target.append
        self._raw_headers: list[tuple[bytes, bytes]] = []
        self.on_header = functools.partial(append_pair, self._raw_headers)
        self._decoder = HeaderDecoder()
        self._headers: dict[str, str] = {}
        # The bytes received since the parser last completed the headers, a part of the body, or a request.
        self._pending_bytes = 0
        self._head_bytes = 0  # an upper bound for the size of the request line and headers
        self._parser = httptools.HttpRequestParser(self)
        self._is_upgrade = False

    def feed(self, data: bytes) -> bool:
        """Parse received data, and return whether it ends in the middle of a request.

        Raises:
            HttpError: A request is invalid or exceeds a limit.
        """
        self.is_between_requests = False
        self._pending_bytes += len(data)
        self._head_bytes = self._pending_bytes
        while data:
            try:
                self._parser.feed_data(data)
                break
            except httptools.HttpParserUpgrade as upgrade:
                # The exception's argument is the offset of the data that has not been parsed.
                data = self._decline_upgrade() + data[upgrade.args[0] :]
            except httptools.HttpParserCallbackError as error:
                # httptools wraps the exception that a callback has raised.
                raise error.__context__ or error from None
            except httptools.HttpParserError as error:
                raise HttpError(400, f"invalid HTTP request: {error}") from None
        # httptools buffers a header, trailer or chunk extension without calling back until it is complete.
        # Short headers take twenty times their size in memory, so their number is limited while they arrive too.
        is_too_long = self._pending_bytes > self._max_header_bytes + MAX_TARGET_BYTES
        if is_too_long or len(self._raw_headers) > MAX_HEADERS:
            self._check_target()
            raise self._headers_too_large()
        if self.exchange is not None or self._target:
            return True
        # The data may end before the URL, as "GE" does. Empty lines between requests do not start a new one.
        return bool(self._pending_bytes and data.strip())

    def _decline_upgrade(self) -> bytes:
        """Replace the parser after an Upgrade header, and return a request head that prepares it for the body.

        httptools skips the body of an upgrade request, but Java's HttpClient and ``curl --http2`` send one. So the new
        parser receives a synthetic POST head with the same framing headers. `on_headers_complete` ignores that head,
        and the body goes to the original exchange, which `on_message_complete` has left open.
        """
        self._parser = httptools.HttpRequestParser(self)
        self._is_upgrade = False
        names = [name for name in ("content-length", "transfer-encoding") if name in self._headers]
        framing = "".join(f"{name}: {self._headers[name]}\r\n" for name in names)
        return f"POST / HTTP/1.1\r\n{framing}\r\n".encode()

    def on_message_begin(self) -> None:
        self.is_between_requests = False

    def on_headers_complete(self) -> None:
        self._pending_bytes = 0
        raw = self._raw_headers.copy()
        self._raw_headers.clear()
        if self.exchange is not None:  # this is the head from `_decline_upgrade`
            self._target.clear()
            return
        if self._head_bytes > self._unchecked_bytes or len(raw) > MAX_HEADERS:
            self._check_target()
            if len(raw) > MAX_HEADERS or sum(map(len, itertools.chain(*raw))) > self._max_header_bytes:
                raise self._headers_too_large()
        parser = self._parser
        self._headers = headers = self._decoder.decode(raw)
        self.memo = self._decoder.memo
        version = parser.get_http_version()
        _check_framing(version, headers)
        try:
            target = b"".join(self._target).decode()
        except UnicodeDecodeError:
            raise HttpError(400, "the URL is not valid UTF-8; percent-encode it") from None
        self._target.clear()
        if target[0] != "/" and "://" in target:  # the absolute form, which proxies use
            address, mark, query = target.partition("://")[2].partition("?")
            headers["host"], _, path = address.partition("/")
            target = f"/{path}{mark}{query}"
            self.memo = {}  # the cached metadata has the old Host header
        self._is_upgrade = parser.should_upgrade()
        self.exchange = self._events.on_request(
            parser.get_method().decode(), target, headers, version == "1.1", parser.should_keep_alive()
        )

    def on_body(self, data: bytes) -> None:
        assert self.exchange is not None
        self._pending_bytes = 0
        self._events.on_body(self.exchange, data)

    def on_message_complete(self) -> None:
        self._pending_bytes = 0
        self._raw_headers.clear()  # trailers are ignored
        if self.exchange is not None and not self._is_upgrade:
            exchange, self.exchange = self.exchange, None
            self.is_between_requests = True
            self._events.on_request_end(exchange)

    def _check_target(self) -> None:
        if sum(map(len, self._target)) > MAX_TARGET_BYTES:
            raise HttpError(
                414, f"the URL is longer than {MAX_TARGET_BYTES:,} bytes; send the data in the body"
            )

    def _headers_too_large(self) -> HttpError:
        limits = f"{MAX_HEADERS} headers or {self._max_header_bytes:,} bytes"
        return HttpError(431, f"the request headers exceed the limit of {limits}")


def _check_framing(version: str, headers: dict[str, str]) -> None:
    """Raise HttpError if a proxy could read the length or the host of a request differently."""
    encoding = headers.get("transfer-encoding")
    if version not in ("1.1", "1.0"):
        raise HttpError(505, f"HTTP/{version} is not supported here; use HTTP/1.1")
    if encoding is not None and (encoding.lower() != "chunked" or version == "1.0"):
        raise HttpError(400, "Transfer-Encoding must be 'chunked', and requires HTTP/1.1")
    if len(headers.get("content-length", "")) > _MAX_LENGTH_DIGITS:
        raise HttpError(400, f"Content-Length has more than {_MAX_LENGTH_DIGITS} digits")
    host = headers.get("host")
    is_missing = host is None and version == "1.1"
    is_repeated = host is not None and "," in host  # repeated headers have been joined with commas
    if is_missing or is_repeated:
        raise HttpError(400, "the request must have exactly one Host header")
