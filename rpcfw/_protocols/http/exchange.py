"""`Exchange`, one HTTP request and its response, independent of the HTTP version and the server."""

import abc
import itertools
import re
import string
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Protocol
from urllib.parse import quote

from rpcfw._core.interface import MethodSpec
from rpcfw._core.metadata import grouped
from rpcfw.errors import RpcError

_MAX_CACHED_HEADERS: Final = 32
_MAX_CACHED_HEADER_BYTES: Final = 2048
_NOT_IN_MEMO: Final = frozenset([":path", "content-length", "grpc-timeout", "rpcfw-interface"])
"""The headers that can change without invalidating `Exchange.memo`."""
_NAME: Final = re.compile(r"[0-9a-z!#$%&'*+.^_`|~-]+")
_PRINTABLE: Final = string.punctuation + " "
FRAMING: Final = frozenset(
    [
        "connection",
        "content-encoding",
        "content-length",
        "expect",
        "keep-alive",
        "proxy-connection",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    ]
)
"""The headers that describe the connection or the transfer of a body, which only the server sets."""
CHALLENGE: Final = ("www-authenticate", "Bearer")
WITHOUT_BODY: Final = (204, 205, 304)

Headers = Sequence[tuple[str, str]]
"""Response headers. Names are lowercase, and values contain no control characters."""
Response = tuple[int, Headers, bytes]


class RequestListener(Protocol):
    """Receives the body of a request, and is notified if the client disconnects."""

    @property
    def held(self) -> int:
        """The number of bytes that the listener holds from the memory budget."""
        ...

    def on_body(self, data: bytes) -> None:
        """Handle the next part of the request body."""

    def on_body_end(self) -> None:
        """Handle the end of the request body."""

    def on_body_error(self, error: RpcError) -> None:
        """Respond with an error, because the rest of the request body cannot be read."""

    def reject_body(self, error: RpcError) -> None:
        """Reject the request before its handler starts, because its body exceeds a limit."""

    def on_disconnect(self) -> None:
        """Stop processing the request, because no response can be sent."""


class Exchange(abc.ABC):
    """One HTTP request and its response.

    After the client has disconnected or the response has ended, the methods that write do nothing.

    Attributes:
        method: The HTTP method, such as ``POST``.
        path: The percent-encoded path, relative to `root_path`.
        query: The percent-encoded query string.
        headers: The request headers by lowercase name. Repeated headers are joined with commas.
        raw_headers: The request headers as they were received, including repeated ones. Only HTTP/2 keeps them.
        memo: A cache that consecutive requests on a connection share if they have the same headers. An entry must not
            depend on the method, the URL, Content-Length or grpc-timeout. If you change `headers`, replace the cache.
        listener: Set this to receive the request body. Otherwise the body is discarded.
        extra_headers: Headers to add to any response, such as those for CORS.
        started: Whether the response headers have been sent.
        is_upload: Set this if the body is a stream, so that it does not have to arrive at a minimum rate.
        root_path: The prefix under which the application is mounted.
        raw_path: If a parent application has decoded slashes in `path`, the path in which they are still encoded.
        forwarded_peer: The address of the client, if a trusted proxy has reported it.
        forwarded_scheme: The scheme that the client used, if a trusted proxy has reported it.
        has_credentials: Whether CORS allows credentials, such as cookies.
        error_format: Applies the error hook.
        spec: The method that the request was routed to.
    """

    # Class-level defaults make an exchange cheaper to create.
    raw_headers: Sequence[tuple[bytes, bytes]] = ()
    listener: RequestListener | None = None
    extra_headers: Headers = ()
    started = False
    is_upload = has_credentials = False
    error_format: Callable[[Response, Exception, MethodSpec | None], Response] | None = None
    spec: MethodSpec | None = None
    root_path = raw_path = ""
    forwarded_peer = forwarded_scheme = ""

    def __init__(self, method: str, path: str, query: str, headers: dict[str, str]) -> None:
        self.method = method
        self.path = path
        self.query = query
        self.headers = headers
        self.memo: dict[Any, Any] = {}

    @property
    @abc.abstractmethod
    def peer(self) -> str:
        """The client's address."""

    @property
    def scheme(self) -> str:
        """The scheme of the connection: ``http`` or ``https``."""
        return "http"

    @property
    def certificate(self) -> Mapping[str, Any]:
        """The client's verified certificate, or an empty mapping."""
        return {}

    @property
    def is_loopback(self) -> bool:
        """Whether the request arrived on a listener that is bound to a loopback address and does not use TLS."""
        return False

    def parent_allows(self, origin: str, has_credentials: bool) -> bool:
        """Return whether the CORS settings of a parent application allow an origin."""
        return False

    def format_error(self, default: Response, error: Exception) -> Response:
        """Return the response for an error, after the error hook has run."""
        status, headers, body = default
        if self.error_format is not None and status not in WITHOUT_BODY:
            status, headers, body = self.error_format(default, error, self.spec)
        return status, with_challenge(status, headers), body

    def with_extra(self, headers: Headers) -> tuple[tuple[str, str], ...]:
        """Return the headers of a response, followed by `extra_headers`."""
        # A handler's own CORS headers take precedence over those of the policy.
        own = {name for name, _ in headers if name.startswith("access-control-allow")}
        every = (*headers, *(pair for pair in self.extra_headers if pair[0] not in own))
        if self.has_credentials:
            # With credentials, browsers do not treat "*" as a wildcard, so list each header that scripts may read.
            names = dict.fromkeys(name for name, _ in every if not name.startswith("access-control-"))
            every += (("access-control-expose-headers", ", ".join(names)),)
        return every

    @abc.abstractmethod
    def respond(self, status: int, headers: Headers, body: bytes) -> None:
        """Send a complete response."""

    @abc.abstractmethod
    def start(self, status: int, headers: Headers) -> None:
        """Send the headers of a streamed response. If they have a content-length, the caller must keep to it."""

    @abc.abstractmethod
    def write(self, data: bytes) -> None:
        """Send a part of the response body."""

    @abc.abstractmethod
    def end(self, trailers: Headers = ()) -> None:
        """End a response that was begun with `start`."""

    @abc.abstractmethod
    def abort(self) -> None:
        """End the response so that the client can detect that it is incomplete."""

    def interrupt(self) -> None:
        """Like `abort`, for a stream that the client will resume. This is no failure, and the client needs the head."""
        self.abort()

    def disconnect_subscriber(self) -> None:  # noqa: B027  # an ASGI application cannot close a connection
        """Close the connection if its client has not read a subscription that a shutdown has ended."""

    @abc.abstractmethod
    async def drain(self) -> None:
        """Wait until the client has read enough of the response for more to be written."""

    @abc.abstractmethod
    def pause_body(self) -> None:
        """Stop reading the request body."""

    @abc.abstractmethod
    def resume_body(self) -> None:
        """Start or resume reading the request body. This answers ``Expect: 100-continue``."""

    def request_more_body(self) -> None:
        """Resume reading a streamed body, because the handler has read all that has arrived."""
        self.resume_body()


Application = Callable[[Exchange], None]
"""Handles a request. It is called once the request headers have been received."""


def is_settable(name: str) -> bool:
    """Return whether an application may set a response header of this name."""
    return bool(_NAME.fullmatch(name)) and name not in FRAMING


def header_value(text: str) -> str:
    """Percent-encode all characters except printable ASCII, so that a value can never start a new header line."""
    return quote(text, _PRINTABLE, errors="replace").strip()


def with_challenge(status: int | None, headers: Headers) -> Headers:
    """Return the headers of a response, with the WWW-Authenticate header that status 401 requires (RFC 9110)."""
    if status != 401 or CHALLENGE[0] in dict(headers):
        return headers
    return [*headers, CHALLENGE]


def header_text(value: bytes) -> str:
    """Decode the value of a header as UTF-8, or else as Latin-1."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value.decode("latin-1")


def decode_header(name: bytes, value: bytes) -> tuple[str, str]:
    """Return the lowercase name and the text of a header."""
    return name.lower().decode("latin-1"), header_text(value).rstrip(" \t")


class HeaderDecoder:
    """Decodes the headers on one connection. Most repeat, so only those that differ from the last list are decoded.

    Attributes:
        memo: The `Exchange.memo` for the headers that were decoded last.
        size: The total length of their names and values.
    """

    def __init__(self) -> None:
        self.memo: dict[Any, Any] = {}
        self.size = 0
        self._raw: Sequence[tuple[bytes, bytes]] | None = None
        self._names: list[str] = []
        self._headers: dict[str, str] = {}

    def decode(self, raw: Sequence[tuple[bytes, bytes]]) -> dict[str, str]:
        """Return the headers by lowercase name. The values of a repeated header are joined. `raw` must not change."""
        last = self._raw
        if raw == last:
            return self._headers.copy()
        if last is None or len(raw) != len(last):
            return self._decode_all(raw)
        for new, old, name in zip(raw, last, self._names):  # noqa: B905  # `strict` is slow
            if new == old:
                continue
            if new[0] != old[0] or len(new[1]) > _MAX_CACHED_HEADER_BYTES:
                return self._decode_all(raw)
            if not self._replace(name, header_text(new[1]).rstrip(" \t")):
                return self._decode_all(raw)
            self.size += len(new[1]) - len(old[1])
            if name not in _NOT_IN_MEMO:
                self.memo = {}
        self._raw = raw
        return self._headers.copy()

    def _decode_all(self, raw: Sequence[tuple[bytes, bytes]]) -> dict[str, str]:
        """Decode every header, and keep the result for the next list unless it is large or repeats a name."""
        self.memo = {}
        self._raw = None
        self._headers = {}
        lengths = [*map(len, itertools.chain(*raw))]
        self.size = sum(lengths)
        headers = dict(itertools.starmap(decode_header, raw))
        names = list(headers)
        has_repeats = len(names) < len(raw)
        if has_repeats:
            repeated = grouped(itertools.starmap(decode_header, raw)).items()
            headers = {name: ("; " if name == "cookie" else ", ").join(values) for name, values in repeated}
        self._normalize(headers)
        if has_repeats or len(raw) > _MAX_CACHED_HEADERS:
            return headers
        if max(lengths, default=0) <= _MAX_CACHED_HEADER_BYTES:
            self._raw = raw
            self._names = names
            self._headers = headers.copy()
        return headers

    def _normalize(self, headers: dict[str, str]) -> None:
        """Modify headers before they are cached. HTTP/2 overrides this and `_replace` for its pseudo-headers."""

    def _replace(self, name: str, text: str) -> bool:
        """Change the value of a cached header. Return False if the whole list must be decoded instead."""
        self._headers[name] = text
        return True
