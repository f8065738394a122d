"""Decides which HTTP requests the compiled core may run, and how it answers them.

Checking the headers of every request in Python would cost more than a small call. But the checks only read a few
headers, whose values repeat. So the core reduces each request to an *outline*, which has only those headers, no URL,
and a length of 1 for any body:

    POST / HTTP/1.1
    host:api.shop.example
    content-type:application/json
    content-length:1

The ordinary parser, policy and gateway examine each outline once for each operation, and the outcome is a cached
`RequestPlan`. If one of them would reject the request, there is no plan, and the request takes the Python path.
"""

import dataclasses
import enum
import functools
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Final

from rpcfw._core.budget import LARGE_BYTES
from rpcfw._protocols.dispatcher import Dispatcher
from rpcfw._protocols.dispatcher.compiled import compiled_method
from rpcfw._protocols.http.calls import MIN_GZIP_BYTES, HttpCall
from rpcfw._protocols.http.codec import OperationCodec
from rpcfw._protocols.http.connection import Http1Connection, Http1Exchange, HttpSettings, response_start
from rpcfw._protocols.http.encodings import JSON
from rpcfw._protocols.http.failures.error_format import ErrorFormat
from rpcfw._protocols.http.gateway import FORMAT_HEADERS, HttpGateway
from rpcfw._protocols.http.headers import NOT_METADATA, RESERVED_METADATA, TIMEOUT
from rpcfw._protocols.http.operation import HttpOperation
from rpcfw._protocols.http.policies.browsers import CHECKED_HEADERS, BrowserPolicy
from rpcfw._protocols.http.policies.proxies import TrustedProxies
from rpcfw.errors import RpcError

_MAX_PLANS: Final = 2048


class HeaderUse(enum.IntFlag):
    """The ways in which the core uses a request header. The values must match `http_requests.h`."""

    AS_METADATA = 1
    IN_OUTLINE = 2
    PYTHON = 4
    """A request with this header takes the Python path."""


def _header_uses() -> tuple[tuple[tuple[bytes, HeaderUse], ...], ...]:
    uses = dict.fromkeys(NOT_METADATA, HeaderUse(0))
    read_by_parser = ("host", "connection", "proxy-connection")
    read_by_grpc = ("content-type", "connect-protocol-version")
    for name in (*read_by_parser, *read_by_grpc, *CHECKED_HEADERS, *FORMAT_HEADERS):
        uses[name] = uses.get(name, HeaderUse.AS_METADATA) | HeaderUse.IN_OUTLINE
    for name in ("expect", TIMEOUT, *RESERVED_METADATA):
        uses[name] = HeaderUse.PYTHON
    by_length: list[list[tuple[bytes, HeaderUse]]] = [[] for _ in range(max(map(len, uses)) + 1)]
    for name, use in uses.items():
        by_length[len(name)].append((name.encode(), use))
    return tuple(map(tuple, by_length))


HEADER_USES: Final = _header_uses()
"""The headers that are not only metadata, with their uses. Indexing them by length is faster than hashing a name."""


@dataclasses.dataclass(frozen=True, slots=True)
class RequestPlan:
    """The decisions that apply to all requests with one operation and one outline.

    Attributes:
        method: The method and its codec, as the core runs them.
        outline: The parsed outline, with the response headers that the policy has added.
        response_limit: The size below which the core sends a body itself. Zero if Python sends every response.
        response_start: Returns the status line and the headers of such a response, given the Unix time.
    """

    method: object
    outline: Http1Exchange
    codec: OperationCodec
    content_type: tuple[str, str]
    media_type: str
    timeout_s: float | None
    response_limit: int
    response_start: Callable[[int], bytes]


@dataclasses.dataclass(eq=False, kw_only=True)
class Planner:
    """Creates and caches the plans of one listener, and holds the objects that its connections share.

    Attributes:
        dispatch: The result of `compiled_dispatch`.
        observers: The observers that `dispatch` notifies.
        other_paths: The paths of the documentation and of other protocols on the port, which precede any route.
        is_other_protocol: Returns whether a request's headers select another protocol on the port.
        plan: Returns the plan for an operation and an outline, or None.
        max_body_bytes: The size of the largest request body that is valid and does not count toward the memory budget.
    """

    dispatch: object
    dispatcher: Dispatcher
    settings: HttpSettings
    gateway: HttpGateway
    policy: BrowserPolicy
    proxies: TrustedProxies | None
    error_format: ErrorFormat | None
    other_paths: set[str]
    is_other_protocol: Callable[[Mapping[str, str]], bool] = lambda headers: False

    def __post_init__(self) -> None:
        self.plan = functools.lru_cache(maxsize=_MAX_PLANS)(self._plan)
        self.observers = self.dispatcher.observers
        self.max_body_bytes = min(self.dispatcher.settings.max_message_bytes, LARGE_BYTES - 1)
        self._method = functools.cache(_method_of)

    def _plan(self, operation: HttpOperation | None, outline: bytes) -> RequestPlan | None:
        # The methods of a service with protobuf's JSON receive additional metadata.
        if operation is None or operation.method.service in self.gateway.proto_services:
            return None
        try:
            exchange = _OutlineReader(self.settings).read(outline)
            # The outline omits `Cookie` and `Authorization`, so the plan must be valid with and without them. The
            # policy is strictest for a request with a cookie, so add a cookie before the check.
            exchange.headers["cookie"] = ""
            self.policy.check(exchange)
            call = self.gateway.call_for(exchange, operation, (), b"")
        except RpcError:
            return None
        is_one_message = type(call) is HttpCall and call.codec.method.is_plain and not call.is_gzip
        if not is_one_message or exchange.method == "OPTIONS" or self.is_other_protocol(exchange.headers):
            return None
        # The core only updates existing counters, so create the method's counter now.
        self.observers.counter_for(call.codec.method)
        status = operation.result.status
        headers = exchange.with_extra(call.usual_headers)
        needs_connection_header = not (exchange.is_http11 and exchange.keep_alive)
        # The core always sends a body. From 204 on, a status may need special handling, which `HttpCall._send` has.
        sends_result = exchange.method != "HEAD" and status < HTTPStatus.NO_CONTENT
        return RequestPlan(
            method=self._method(call.codec, call.media_type),
            outline=exchange,
            codec=call.codec,
            content_type=call.content_type,
            media_type=call.media_type,
            timeout_s=None if call.dispatcher.is_debugging else call.timeout_s,
            response_limit=MIN_GZIP_BYTES if sends_result and not needs_connection_header else 0,
            response_start=functools.lru_cache(maxsize=1)(functools.partial(response_start, status, headers)),
        )


def _method_of(codec: OperationCodec, media_type: str) -> object:
    encode = codec.encode if media_type == JSON else functools.partial(codec.encode, media_type=media_type)
    return compiled_method(codec.method, codec.arguments, encode)


class _OutlineReader(Http1Connection):
    """A connection without a client, which parses one request and does not start it."""

    def read(self, outline: bytes) -> Http1Exchange:
        """Return the request. Raises HttpError if it is invalid."""
        assert self._reader is not None
        self._reader.feed(outline)
        self._reader = None
        return self._queue.pop()

    def _begin(self, exchange: Http1Exchange) -> None:
        self._queue.append(exchange)
