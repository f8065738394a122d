"""The less common forms of a request: Connect's GET, Connect on the path of a JSON route, and Dubbo's Java names."""

import contextlib
import functools
import re
from collections.abc import Callable, Mapping
from typing import Any, Final
from urllib.parse import parse_qsl

import msgspec

from rpcfw._core.budget import LARGE_BYTES
from rpcfw._core.custom_types.base64_text import decode_base64
from rpcfw._core.failures.public import with_advice
from rpcfw._core.interface import REQUIRED
from rpcfw._core.metadata import Metadata, SuccessOnly, merge_headers
from rpcfw._protocols.grpc.messages import decompress
from rpcfw._protocols.grpc.server.calls import GrpcCall, Pairs
from rpcfw._protocols.grpc.server.standard import GrpcRoute
from rpcfw._protocols.http.calls import HttpCall
from rpcfw._protocols.http.encodings import GzipReader
from rpcfw._protocols.http.errors import HttpError
from rpcfw._protocols.http.exchange import Exchange, Headers
from rpcfw._protocols.http.parts.values import raw_struct
from rpcfw._protocols.http.routing.routes import Route as RestRoute
from rpcfw._protocols.protobuf.messages import ProtoDescriptors
from rpcfw.errors import Code, RpcError

_JAVA_WRAPPER: Final = re.compile(rb"\n.(hessian[24]|fastjson2?|kryo|fury|protostuff|msgpack)\x12", re.DOTALL)
"""Matches the start of Dubbo's wrapper message: field 1 with the name of a serialization, then the tag of field 2."""
_FIRST_KEY: Final = re.compile(rb'\s*{\s*"(\w+)"')


def query_of(exchange: Exchange) -> dict[str, str]:
    """Return the query parameters of a GET request. Values are decoded as Latin-1."""
    if exchange.method != "GET":
        return {}
    return dict(parse_qsl(exchange.query, keep_blank_values=True, encoding="latin-1"))


def allows_get(route: GrpcRoute) -> bool:
    """Return whether a method is unary and declared to have no side effects."""
    spec = route.method.spec
    method = route.codec.descriptor
    is_safe = method.GetOptions().idempotency_level == method.GetOptions().NO_SIDE_EFFECTS
    is_safe |= any(isinstance(each, RestRoute) and each.verb == "GET" for each in spec.markers)
    return is_safe and not (method.client_streaming or method.server_streaming)


class GetCall(GrpcCall, eq=False):
    """A Connect call whose message is in the URL."""

    def begin(self) -> None:
        exchange = self.exchange
        query = query_of(self.exchange)
        headers = exchange.headers
        exchange.listener = self
        # A browser sends a GET request from any site without a CORS preflight request, so check the origin here.
        site = headers.get("sec-fetch-site", "cross-site" if "origin" in headers else "none")
        if site not in ("same-origin", "none") and "access-control-allow-origin" not in dict(
            exchange.extra_headers
        ):
            error = HttpError(403, f"the origin {headers.get('origin', 'null')!r:.100} is not allowed")
            raise with_advice(error, "add it to cors_origins")
        exchange.extra_headers = [*exchange.extra_headers, ("vary", "Accept-Encoding")]
        try:
            if query.get("base64") == "1":
                data = decode_base64(query["message"])
            else:
                data = query["message"].encode("latin-1")
        except KeyError, ValueError:
            raise HttpError(400, "pass the request as message=, percent-encoded or with base64=1") from None
        GrpcCall.on_body(self, data)

    def _set_response(self, status: int | None, headers: Headers) -> None:
        GrpcCall._set_response(self, status, headers)
        self._control_caches(headers, SuccessOnly)

    def _control_caches(self, headers: Pairs, mark: type[str] = str) -> None:
        """Also send the headers that control caches as they are, since a cache does not read trailers.

        Each value is converted to the class `mark`. Pass `SuccessOnly` to make `_send_error` remove the headers.
        """
        own = self._checked(
            pair for pair in headers if pair[0] in ("cache-control", "vary", "expires", "pragma")
        )
        self.exchange.extra_headers = merge_headers(
            self.exchange.extra_headers, [(name, mark(value)) for name, value in own]
        )

    def _send_error(self, method: Any, error: Exception) -> None:
        self.exchange.extra_headers = [
            pair for pair in self.exchange.extra_headers if type(pair[1]) is not SuccessOnly
        ]
        GrpcCall._send_error(self, method, error)

    def set_reply_metadata(self, metadata: Metadata) -> None:
        self._control_caches(metadata.items())
        GrpcCall.set_reply_metadata(self, metadata)

    def on_body(self, data: bytes) -> None:
        self.reject(self.method, HttpError(400, "a GET request cannot have a body; use POST"))


class SharedPath:
    """Decides from its body whether a JSON request is for `Http` or for Connect, if both serve its path.

    `Http` expects the message under the name of its parameter, as in ``{"request": {"id": 7}}``. Connect expects a
    *bare* message, as in ``{"id": 7}``. The request starts as an `HttpCall`, and `connect` replaces that call if the
    body is bare. If a large compressed body comes from a caller who is not authenticated yet, only its first key is
    examined.
    """

    def __init__(self, call: HttpCall, route: GrpcRoute, connect: Callable[[], None]) -> None:
        self._call = call
        self._route = route
        self._connect = connect
        self.on_body = call.on_body
        self.on_body_error = call.on_body_error
        self.reject_body = call.reject_body
        self.on_disconnect = call.on_disconnect

    @property
    def held(self) -> int:
        return self._call.held

    def on_body_end(self) -> None:
        call = self._call
        exchange: Any = call.exchange
        exchange.listener = call
        if self._is_bare(body := bytes(call.body)):
            # Undo the CORS decisions of `Http`, because Connect may have its own policy.
            exchange.listener = None
            exchange.extra_headers = ()
            exchange.has_credentials = False
            call.finish()
            self._connect()
            if exchange.listener is not None:
                exchange.listener.on_body(body)
        if exchange.listener is not None:
            exchange.listener.on_body_end()

    def _is_bare(self, body: bytes) -> bool:
        """Return whether a body is the request message itself. An invalid body is left to `Http`."""
        parameters = self._route.method.spec.parameters
        message = self._route.codec.descriptor.input_type
        # Only a parameter that is the whole request message can be sent bare.
        is_whole = self._route.method.spec.marker(ProtoDescriptors) or any(
            hasattr(each.type, "DESCRIPTOR") for each in parameters
        )
        if len(parameters) != 1 or parameters[0].default is not REQUIRED or not is_whole:
            return False
        name = parameters[0].name
        is_also_field = name in message.fields_by_name
        with contextlib.suppress(RpcError, ValueError, msgspec.DecodeError, RecursionError):
            if self._call.is_gzip:
                if self._call.awaits_login() and not is_also_field and (start := _start_if_large(body)):
                    return _starts_with_field(start, message)
                body = decompress(body, self._call.dispatcher.settings.max_message_bytes)
            members = _members(name, message)
            # Each value is raw JSON, or false if its key is missing.
            under_name, *other_fields = msgspec.structs.astuple(members.decode(body))
            if not under_name:
                return bool(any(other_fields) or re.match(rb"\s*{\s*}", body))
            if not is_also_field:
                return False
            # The key could be the parameter or the field. It is the parameter only if its value looks like the message
            # (`{}`, or an object with a known field), and the body has no other fields, which `Http` would drop.
            looks_like_message = re.match(rb"{\s*}", under_name) or (
                re.match(rb"{", under_name) and any(msgspec.structs.astuple(members.decode(under_name)))
            )
            return any(other_fields) or not looks_like_message
        return False


def _starts_with_field(body: bytes, message: Any) -> bool:
    """Return whether the first key of a JSON object is a field of a message."""
    first = _FIRST_KEY.match(body)
    return first is not None and any(
        first[1].decode() in (each.name, each.json_name) for each in message.fields
    )


def _start_if_large(packed: bytes) -> bytes:
    """Return the start of gzip data that expands to `LARGE_BYTES` or more, or else nothing. Raises RpcError."""
    start = b""
    for piece in GzipReader().feed(packed):
        start += piece
        if len(start) >= LARGE_BYTES:
            return start
    return b""


@functools.lru_cache(maxsize=1024)
def _members(parameter: str, message: Any) -> msgspec.json.Decoder[Any]:
    """Return a decoder that finds a parameter and a message's fields in an object, without allocating the values."""
    names = dict.fromkeys(
        [parameter, *(name for each in message.fields for name in (each.name, each.json_name))]
    )
    return msgspec.json.Decoder(raw_struct(tuple(names)))


def java_routes(routes: Mapping[str, GrpcRoute]) -> dict[str, GrpcRoute]:
    """Return the routes under the names that Dubbo sends for a Java interface: `sayHello` and `sayHelloAsync`."""
    renamed = {}
    for suffix in ("Async", ""):  # a method whose own name ends in "Async" takes precedence
        for path, route in routes.items():
            if route.call_class is GrpcCall:
                service = path.rpartition("/")[0]
                name = route.codec.descriptor.name
                java_name = name[0].lower() + name[1:] + suffix
                renamed[f"{service}/{java_name}"] = GrpcRoute(route.method, route.codec, _JavaCall)
    return renamed


class _JavaCall(GrpcCall, eq=False):
    """A call by a Java name. Dubbo marks it as protobuf even if it only wraps another serialization."""

    def decode(self, decode: Any, message: bytes) -> Any:
        if found := _JAVA_WRAPPER.match(message):
            problem = f"unsupported serialization {found[1].decode()!r}"
            raise RpcError(Code.UNIMPLEMENTED, f"{problem}; generate the Java stub from a .proto file")
        return GrpcCall.decode(self, decode, message)
