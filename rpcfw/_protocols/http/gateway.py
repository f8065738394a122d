"""The HTTP application that routes each request to an RPC method and selects its encodings.

An *operation* is one verb and path of a method. Those with `is_proto` come from ``google.api.http`` annotations, and
follow the conventions of grpc-gateway.
"""

import functools
import logging
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final
from urllib.parse import parse_qs

from rpcfw._core.failures.public import PublicView, with_advice, with_view
from rpcfw._core.interface import MethodSpec
from rpcfw._core.text.logs import get_logger
from rpcfw._protocols.dispatcher.host import Host
from rpcfw._protocols.http.calls import ExchangeContext, HttpCall, body_too_large
from rpcfw._protocols.http.codec import OperationCodec
from rpcfw._protocols.http.docs import Docs
from rpcfw._protocols.http.encodings import (
    BINARY,
    EVENT_STREAM,
    FORMS,
    JSON,
    MSGPACK,
    MULTIPART,
    NDJSON,
    PROTO_JSON,
    URLENCODED,
    Encoding,
    negotiate,
    parse_content_type,
)
from rpcfw._protocols.http.errors import HttpError
from rpcfw._protocols.http.exchange import Exchange
from rpcfw._protocols.http.forms import FormCall, multipart_module
from rpcfw._protocols.http.headers import METADATA, TIMEOUT, exchange_metadata, timeout_of, with_forwarded
from rpcfw._protocols.http.json_types import is_bytes
from rpcfw._protocols.http.operation import HttpOperation
from rpcfw._protocols.http.routing.router import OperationRouter
from rpcfw._protocols.http.subscriptions.calls import ResumableCall
from rpcfw._protocols.protobuf.messages import ProtoDescriptors
from rpcfw.errors import Code, RpcError

logger = get_logger("rpcfw")

FORMAT_HEADERS: Final = ("content-type", "content-encoding", "accept")
"""The headers that `HttpGateway.call_for` reads, apart from the timeout and those that frame the body."""
QUERY_TOKEN: Final = "access_token="
_STREAM_TYPES: Final = (*NDJSON, EVENT_STREAM)


class HttpGateway:
    """An HTTP application that serves the methods of a server.

    Args:
        host: The server.
        encodings: The encodings to support in addition to JSON and msgpack.
        docs: Serves the OpenAPI document and its viewer, or None to disable them.
        select: Returns the operations to serve for a method.

    Raises:
        InterfaceError: A REST route is invalid, or two methods have the same route.
    """

    def __init__(
        self,
        host: Host,
        encodings: Sequence[Encoding],
        docs: Docs | None,
        select: Callable[[MethodSpec], Iterable[HttpOperation]],
    ) -> None:
        self._dispatcher = host.dispatcher
        self._limits = host.dispatcher.settings
        self._docs = docs
        self.docs_paths = frozenset[str]() if docs is None else docs.paths
        self._formats = functools.lru_cache(maxsize=512)(self._select_formats)
        by_type = {encoding.media_type.lower(): encoding for encoding in encodings}
        self._media_types = (JSON, *MSGPACK, *by_type)
        # The codec of each operation, or the reason why HTTP cannot serve it.
        self._codecs: dict[HttpOperation, OperationCodec | str] = {}
        for method in host.dispatcher.methods.values():
            for operation in select(method.spec):
                if operation.form:
                    # Report a missing python-multipart at startup, instead of on the first request.
                    multipart_module(method.path)
                try:
                    self._codecs[operation] = codec_class(operation)(operation, method, by_type)
                except TypeError as error:
                    if operation.is_proto:
                        raise
                    self._codecs[operation] = f"{method.path} is not available over HTTP: {error}"
        _log_unavailable(self._codecs)
        self.router = OperationRouter(self._codecs)
        # The module `transcoding.calls`. It needs protobuf, so it is only imported if an operation uses it.
        self._proto_calls: Any = None
        self.proto_services = {each.method.service for each in self._codecs if each.is_proto}
        if self.proto_services:
            from rpcfw._protocols.http.transcoding import calls

            self._proto_calls = calls
        is_rest_only = all(operation.is_rest for operation in self._codecs)
        self._not_found_hint = "" if is_rest_only else "; call a method with POST /Service/method"

    def __call__(self, exchange: Exchange) -> None:
        """Start the call for a request, or reject the request."""
        operation = None
        metadata = b""
        try:
            if QUERY_TOKEN in exchange.query:
                _use_query_token(exchange)
            metadata = exchange.memo.get(METADATA) or exchange_metadata(
                exchange, self._limits.max_metadata_bytes
            )
            operation, values = self.router.find(exchange.method, exchange.path)
            if exchange.raw_path:
                operation, values = self._with_encoded_slashes(exchange, operation, values)
            if operation is None and self._proto_calls:
                operation, values = self._with_resource_names(exchange)
            if values and exchange.path in self.docs_paths and exchange.method in ("GET", "HEAD"):
                operation = None  # a route such as /{name} must not hide /docs
            if operation is not None:
                exchange.spec = operation.method
                call = self.call_for(exchange, operation, values, metadata)
            elif self._docs is not None and self._docs.serve(exchange, metadata):
                return
            else:
                others = self.router.at(exchange.path) or self.router.at(exchange.raw_path)
                # If only the verb is wrong, the rejection below is attributed to a method that has this path.
                operation = others[0] if others else None
                raise _no_route(exchange, others, self._not_found_hint)
        except RpcError as error:
            if self._proto_calls and (operation is None or operation.is_proto):
                self._proto_calls.use_status_errors(exchange)
            # Without a route, the path is reported as the method's name. The caller chooses it, so it is shortened.
            method = (
                exchange.path[:200] if operation is None else self._dispatcher.methods[operation.method.path]
            )
            ExchangeContext(exchange, self._dispatcher, metadata).reject(method, error)
        else:
            call.begin()

    def _with_resource_names(self, exchange: Exchange) -> tuple[HttpOperation | None, tuple[str, ...]]:
        """Return the route of a path such as ``/v1/shelves%2F7``. Generated clients encode a whole resource name."""
        operation, values = self.router.find(exchange.method, re.sub("%2[Ff]", "/", exchange.path))
        if operation and self._proto_calls.has_whole_names(operation, values, exchange.path):
            return operation, values
        return None, ()

    def _with_encoded_slashes(
        self, exchange: Exchange, operation: HttpOperation | None, values: tuple[str, ...]
    ) -> tuple[HttpOperation | None, tuple[str, ...]]:
        """Return the route of a path with ``%2F``, which a parent ASGI application has read as a separator.

        `operation` and `values` follow from the parent's reading. Raises HttpError if the caller means another route,
        because the parent's middleware would then have checked a different path.
        """
        meant = self.router.find(exchange.method, exchange.raw_path)
        if meant[0] is None or meant == (operation, values):
            return operation, values
        # For example, the parent reads /files/a%2Fb as /files/a/b. If that has no route, /files/{name} gets "a/b".
        if operation is None and exchange.path.startswith(exchange.raw_path.rpartition("/")[0]):
            return meant  # only the last segment differs
        error = HttpError(400, "the parent application reads %2F as a separator")
        raise with_advice(error, "declare the parameter as {name:path} to allow it")

    def call_for(
        self, exchange: Exchange, operation: HttpOperation, values: Sequence[str], metadata: bytes
    ) -> HttpCall:
        """Check the headers of a request and return its call. Raises RpcError."""
        headers = exchange.headers
        length = int(headers["content-length"]) if "content-length" in headers else 0
        if "transfer-encoding" in headers:
            # The size of a chunked body is unknown. An empty one needs no Content-Type, so a missing type is only
            # reported once data arrives. A client stream cannot wait for that, because its handler starts at once.
            defers_type_check = "content-type" not in headers and operation.stream is None
            requires_type = not defers_type_check
        else:
            defers_type_check = False
            requires_type = length > 0
        codec, content_type, media_type, is_gzip = self._formats(
            operation,
            headers.get("content-type", ""),
            headers.get("content-encoding", "identity"),
            headers.get("accept", ""),
            requires_type,
        )
        if defers_type_check:
            # If data does arrive, the empty type makes `BodyReader.normalized` or `FormCall.on_body` respond with 415.
            content_type = ("", "")
        if length > self._limits.max_message_bytes and not operation.method.kind.streams_in:
            raise body_too_large(self._limits.max_message_bytes)
        # A service that was written for grpc-gateway trusts the last address in X-Forwarded-For. A caller could forge
        # that address through one of the service's other routes, so append the peer's address there too.
        if operation.method.service in self.proto_services and not operation.is_proto:
            metadata = with_forwarded(dict(headers), exchange, self._limits.max_metadata_bytes)
        timeout_s = timeout_of(headers[TIMEOUT]) if TIMEOUT in headers else operation.method.timeout_s
        cls: type[HttpCall] = HttpCall
        if operation.form:
            cls = FormCall
        elif operation.is_proto:
            cls = self._proto_calls.ProtoCall
        elif media_type == EVENT_STREAM and operation.resumable is not None and exchange.method != "HEAD":
            cls = ResumableCall
        return cls(
            exchange, self._dispatcher, metadata, codec, values, content_type, media_type, is_gzip, timeout_s
        )

    def _select_formats(
        self, operation: HttpOperation, content_type: str, coding: str, accept: str, requires_type: bool
    ) -> tuple[OperationCodec, tuple[str, str], str, bool]:
        """Return the codec, the request's type and charset, the response's type, and whether the request is gzipped."""
        codec = self._codecs[operation]
        stream = operation.method.stream_parameter
        if isinstance(codec, str):
            public = PublicView(f"{operation.method.path} is not available over HTTP")
            raise with_view(RpcError(Code.UNIMPLEMENTED, codec), public)  # the reason was logged at startup
        media_type, charset = parse_content_type(content_type)
        coding = coding or "identity"
        if operation.form:
            supported: Sequence[str] = (MULTIPART, URLENCODED)
            if coding.lower() != "identity":
                raise HttpError(415, "a form cannot be compressed", [("accept-encoding", "identity")])
        elif operation.is_proto:
            # Like grpc-gateway, accept any type. Keep the whole header, which a google.api.HttpBody receives.
            media_type = content_type or BINARY
            supported = (media_type,)
        elif stream is None:
            supported = self._media_types
        elif is_bytes(stream.type):
            # A stream of bytes can have any type except that of a form.
            supported = (BINARY,) if media_type in FORMS else (media_type,)
        else:
            supported = (*NDJSON, JSON)
        # The type of an empty body is ignored, except for a posted form. Otherwise, an HTML form without fields, which
        # any website can submit, could call a method that has no required arguments in its body.
        is_posted_form = media_type in FORMS and operation.verb == "POST"
        if media_type not in supported and (requires_type or is_posted_form):
            problem = (
                f"unsupported Content-Type {media_type!r:.100}"
                if media_type
                else "missing Content-Type header"
            )
            raise HttpError(415, f"{problem}; send the header 'Content-Type: {supported[0]}'")
        if coding.lower() not in ("identity", "gzip", "x-gzip"):
            raise HttpError(
                415, f"unsupported Content-Encoding {coding!r:.40}; use gzip", [("accept-encoding", "gzip")]
            )
        response_type = self._response_type(accept, operation, media_type)
        return codec, (media_type or JSON, charset), response_type, coding.lower() != "identity"

    def _response_type(self, accept: str, operation: HttpOperation, request_type: str) -> str:
        """Return the media type of the response. Raises HttpError if the client accepts none of the options."""
        spec = operation.method
        offers = self._media_types
        if operation.result.media_type:
            # `BINARY` selects a raw body of any type. The Content-Type header comes from the route's `media_type`.
            return BINARY
        if operation.is_proto:
            if spec.kind.streams_out:
                offers = (JSON, *_STREAM_TYPES)
            elif PROTO_JSON in accept.lower():  # a wildcard must not select it
                offers = (JSON, PROTO_JSON)
            else:
                return JSON
            return negotiate(accept, offers) or JSON
        # Only the JSON encoder can send one field in place of the result. msgpack would send all of it.
        if operation.result.field:
            offers = tuple(each for each in offers if each not in MSGPACK)
        if spec.kind.streams_out:
            if is_bytes(spec.result) and not operation.result.events:  # the method can set any content type
                return negotiate(accept, (BINARY, *_STREAM_TYPES)) or BINARY
            offers = (EVENT_STREAM, *NDJSON) if operation.prefers_events else _STREAM_TYPES
        elif request_type != JSON and request_type in offers:
            # The first offer wins a tie, so the response defaults to the format of the request.
            offers = (request_type, *offers)
        chosen = negotiate(accept, offers)
        if chosen is None:
            raise HttpError(406, f"cannot respond with {accept!r:.100}; available types: {', '.join(offers)}")
        return chosen


def codec_class(operation: HttpOperation) -> type[OperationCodec]:
    """Return the class of the codec for an operation."""
    if not (operation.rule or operation.method.marker(ProtoDescriptors)):
        return OperationCodec
    from rpcfw._protocols.http.transcoding.codec import CheckedCodec, ProtoCodec

    return ProtoCodec if operation.is_proto else CheckedCodec


def _no_route(exchange: Exchange, others: Sequence[HttpOperation], hint: str) -> HttpError:
    """Return a 405 error if `others` has operations for other verbs at the requested path, or else a 404 error."""
    if not others:
        return HttpError(404, f"no route for {exchange.path!r:.200}{hint}")
    verbs = {operation.verb for operation in others}
    allowed = ", ".join(sorted(verbs | {"HEAD"} if "GET" in verbs else verbs))
    return HttpError(
        405, f"{exchange.method} is not allowed for this path; use {allowed}", [("allow", allowed)]
    )


def _use_query_token(exchange: Exchange) -> None:
    """Accept a bearer token in the URL of an event stream, because EventSource cannot send headers (RFC 6750)."""
    tokens = parse_qs(exchange.query).get("access_token")
    if tokens and exchange.method == "GET" and exchange.headers.get("accept", "").lower() == EVENT_STREAM:
        exchange.headers.setdefault("authorization", f"Bearer {tokens[0]}")
        exchange.memo = {}  # the cached metadata lacks the new header


def _log_unavailable(codecs: Mapping[HttpOperation, OperationCodec | str]) -> None:
    """Log the methods that HTTP cannot serve. Only a declared route shows that one was meant to be served."""
    levels: dict[str, int] = {}
    for operation, reason in codecs.items():
        if not isinstance(reason, str):
            continue
        if operation.is_rest:
            levels[reason] = logging.WARNING
        else:
            levels.setdefault(reason, logging.INFO)
    for reason, level in levels.items():
        logger.log(level, "%s", reason)
