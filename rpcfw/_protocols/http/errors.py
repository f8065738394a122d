"""The status, headers and JSON body of an error response.

An error can have a *public view*: a message, and sometimes a status and headers, to send in place of a message that
is only meant for the server's developers.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import msgspec

import rpcfw._protocols.dispatcher  # noqa: F401  # before its submodules, or threads can deadlock
from rpcfw._core.codec import MessageError, encode_json, json_encoder
from rpcfw._core.codec.send.conform import instance_maker
from rpcfw._core.failures.details import DOWNSTREAM
from rpcfw._core.failures.public import INTERNAL_ERROR, public_view, with_view
from rpcfw._core.interface.http_mapping import STATUS_OF, status_of_declared
from rpcfw._core.method_codec import MethodCodec
from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.repeats import counting_repeats
from rpcfw._core.tree import node_of
from rpcfw._core.tree.traits import holds_secrets
from rpcfw._protocols.dispatcher.outcomes import unreadable_exception, unsendable
from rpcfw._protocols.http.exchange import CHALLENGE, Exchange, Headers, header_value, is_settable
from rpcfw.errors import Code, RpcError, ServiceError, error_info

_CODE_OF: Final = {
    403: Code.PERMISSION_DENIED,
    404: Code.UNIMPLEMENTED,
    405: Code.UNIMPLEMENTED,
    408: Code.DEADLINE_EXCEEDED,
    413: Code.RESOURCE_EXHAUSTED,
    414: Code.RESOURCE_EXHAUSTED,
    431: Code.RESOURCE_EXHAUSTED,
    501: Code.UNIMPLEMENTED,
    503: Code.UNAVAILABLE,
}
EXECUTED: Final = "rpcfw-executed"
"""The response header that is ``false`` if the handler has not run, so that a retry is safe."""
JSON_HEADERS: Final[Headers] = (("content-type", "application/json"),)


class HttpError(RpcError):
    """An error in an HTTP request that has a more specific status than its error code implies."""

    def __init__(self, status: int, message: str, headers: Headers = ()) -> None:
        super().__init__(_CODE_OF.get(status, Code.INVALID_ARGUMENT), message, executed=False)
        self.status = status
        self.headers = headers


class InvalidRequest(HttpError):
    """A request with invalid arguments. `fields` returns an entry for each, which only an error hook needs."""

    def __init__(self, error: RpcError, fields: Callable[[], Sequence[Any]]) -> None:
        super().__init__(400, error.message)
        self.details, self.fields = error.details, fields
        with_view(self, public_view(error))


class UnsafeToRetry(HttpError):
    """Replaces an error whose code would make clients and proxies repeat a call that may have taken effect."""

    def __init__(self, error: RpcError) -> None:
        super().__init__(500, error.message)
        self.code, self.executed, self.details = error.code, None, {**error.details, "outcome": "unknown"}
        self.details.pop("retry_after_s", None)
        with_view(self, public_view(error))


def error_response(
    error: Exception, codec: MethodCodec | None = None, *, dev: bool = False
) -> tuple[int, Headers, bytes]:
    """Return the status, headers and JSON body for an `RpcError` or an error that the method of `codec` declares."""
    if not isinstance(error, RpcError):
        assert codec is not None
        try:
            # An instance can override the status of its class, as an aborted transaction does after an outage.
            own_status = error._rpcfw_http_status if isinstance(error, ServiceError) else None
            status = own_status or status_of_declared(type(error))
            return status, JSON_HEADERS, _declared_body(error, codec)
        except MessageError as problem:
            error = unsendable(codec, error, problem)
        except Exception as problem:
            error = unreadable_exception(codec, error, problem)
    message = error.message if dev else public_message(error)
    details = error.details
    if DOWNSTREAM in details:  # only rpcfw's own clients use it
        details = {name: value for name, value in details.items() if name != DOWNSTREAM}
    if error.code is Code.UNKNOWN and not dev:  # the message may name an exception of another server
        message = INTERNAL_ERROR
        details = {}
    elif dev and error.remote_traceback:
        details = {**details, "traceback": error.remote_traceback}
    try:
        body = _body(error.code, error.code.name, message, details)
    except Exception:
        body = _body(error.code, error.code.name, f"{message} (the details cannot be serialized)", {})
    status, own = _status_and_headers(error)
    defaults = [pair for pair in _default_headers(error, details) if pair[0] not in dict(own)]
    return status, [*defaults, *own], body


def public_message(error: RpcError) -> str:
    """Return the message to send to a caller that is not an rpcfw client, and log the message that it replaces."""
    view = public_view(error)
    if view is None:
        return error.message
    if view.log_level:
        counting_repeats(get_logger("rpcfw"), error.code).log(view.log_level, "%s", error.message)
    return view.message


def _status_and_headers(error: RpcError) -> tuple[int, Headers]:
    if isinstance(error, HttpError):
        return error.status, error.headers
    view = public_view(error)
    if view is None or view.status is None:
        return STATUS_OF[error.code], ()
    # The server encodes the body, so the error cannot set Content-Type. Other headers that cannot be set are dropped
    # too, because raising an exception here would hide the original error.
    sendable = [(name, value) for name, value in view.headers if is_settable(name) and name != "content-type"]
    return view.status, [(name, header_value(value)) for name, value in sendable]


def _default_headers(error: RpcError, details: Mapping[str, Any]) -> Headers:
    headers: list[tuple[str, str]] = [*JSON_HEADERS]
    if error.code is Code.UNAUTHENTICATED:
        headers.append(CHALLENGE)
    if error.executed is False:
        headers.append((EXECUTED, "false"))
    wait_s = details.get("retry_after_s")
    if isinstance(wait_s, int | float) and 0 <= wait_s < math.inf:
        headers.append(("retry-after", str(math.ceil(wait_s))))
    return headers


def send_error(exchange: Exchange, error: RpcError) -> None:
    """Respond to a request with an error."""
    exchange.respond(*exchange.format_error(error_response(error), error))


def fail_request(exchange: Exchange, error: RpcError) -> None:
    """Cancel the call of a request whose body cannot be read, and send an error unless the response has started."""
    listener, exchange.listener = exchange.listener, None
    if exchange.started:
        exchange.abort()
    elif listener is None:
        send_error(exchange, error)
    else:
        listener.on_body_error(error)
    if listener is not None:
        listener.on_disconnect()


def _declared_body(error: Exception, codec: MethodCodec) -> bytes:
    declared = codec.errors[type(error).__name__]
    info = error_info(type(error))
    values = declared.values(error)
    if declared.plan is None:
        # The exception is not a dataclass, so its positional arguments are sent.
        fields: Any = {"args": values}
    else:
        try:
            # A plain `str` in a field that is declared as a secret would be sent unmasked, so convert it first.
            values = tuple(
                instance_maker(field)(value) if type(value) is str and holds_secrets(field) else value
                for field, value in zip(node_of(declared.plan.type).children, values, strict=True)
            )
            fields = msgspec.Raw(json_encoder(declared.plan.type)(declared.plan.record(values)))
        except Exception as problem:
            raise declared.plan.encoding_error(problem, values) from problem
    return _body(info.code, info.reason, declared.text(error) or type(error).__name__, fields)


def _body(code: Code, reason: str, message: str, details: Any) -> bytes:
    # Escape lone surrogates, which cannot be encoded as UTF-8.
    text = str(message).encode(errors="backslashreplace").decode()
    return encode_json({"code": code.name, "reason": reason, "message": text, "details": details})
