"""The result or error that is stored for an idempotency key, and helpers for creating such errors.

An `int` in a `float` field of a dataclass is `2` in the first JSON response, and `2.0` in a replay. Assign a `float`
if the text must be identical.
"""

from typing import Any

import msgspec

from rpcfw._core.codec import encode_value
from rpcfw._core.failures.public import PublicView, internal, public_view, with_view
from rpcfw._core.failures.statuses import translated
from rpcfw._core.interface import MethodSpec
from rpcfw._core.method_codec import codec_of
from rpcfw._core.snapshot import copy_error
from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.repeats import counting_repeats
from rpcfw.errors import Code, Origin, RpcError

logger = get_logger("rpcfw")


class Outcome(msgspec.Struct, frozen=True):
    """The stored result or error of a call.

    An `IdempotencyStore` that keeps outcomes outside the process converts them with `encode` and `decode`.

    Example:
        ```python
        data = outcome.encode(method)
        outcome = Outcome.decode(method, data)
        ```

    Attributes:
        result: The result, encoded as its declared type.
        error: An `RpcError` or a declared error, if the call failed.
        digest: A hash of the arguments, used to detect a key that is reused with different arguments. The check is
            skipped if the store does not return the hash.
        response: The encoded status and headers from `rpcfw.http.set_response` or from a grpcio servicer, if any.
        result_for_json: Replaces `result` in a JSON response, unless it is empty. The models in its untyped parts have
            their aliases and computed fields.
    """

    result: bytes = b""
    error: Exception | None = None
    digest: bytes = b""
    response: bytes = b""
    result_for_json: bytes = b""

    @classmethod
    def unknown(cls, method: MethodSpec, why: str) -> Outcome:
        """Return an outcome with an `ABORTED` error, for a call that may or may not have run."""
        return cls(error=unknown_outcome(method, why))

    def encode(self, method: MethodSpec) -> bytes:
        """Return the whole outcome as bytes. An error that cannot be serialized loses its details or type."""
        fields: dict[str, Any] = {"digest": self.digest, "result": self.result}
        if self.response:
            fields["response"] = self.response
        if self.result_for_json:
            fields["result_for_json"] = self.result_for_json
        error = self.error
        try:
            if isinstance(error, RpcError):
                fields["error"] = (
                    int(error.code),
                    error.message,
                    encode_value(error.details),
                    error.origin.value,
                    error.executed,
                    error.names_nodes,
                )
                if view := public_view(error):
                    fields["public"] = view._asdict()
            elif error is not None:
                cls = next(cls for cls in type(error).__mro__ if cls in method.raises)
                codec = codec_of(method, stored=True).errors[cls.__name__]
                # The `args` of an undeclared subclass may hold data that the interface does not expose. For example, a
                # UnicodeDecodeError, declared as ValueError, holds its entire input. If `args` has more than text,
                # numbers and None, the first reply only sends the error's message, so store the same for retries.
                if codec.plan is None and type(error) is not cls and codec.values(error) != error.args:
                    error = cls(str(error))
                fields["declared"] = cls.__name__, codec.encode(error)
            return msgspec.msgpack.encode(fields)
        except Exception:  # the server logs the cause when it replies to the first caller
            message = f"{method.path} failed with {type(error).__name__}, which cannot be serialized"
            if isinstance(error, RpcError) and error.details:
                error = RpcError(error.code, error.message, origin=error.origin, executed=error.executed)
            else:
                error = internal(RpcError(Code.INTERNAL, message, executed=True), is_logged=True)
            return Outcome(error=error, digest=self.digest).encode(method)

    @classmethod
    def decode(cls, method: MethodSpec, data: bytes) -> Outcome:
        """Return the outcome that `encode` has written, or an unknown one if the data does not fit the method."""
        try:
            return _decode(method, data)
        except Exception as problem:
            return cls(error=unreadable(method, problem))


def _decode(method: MethodSpec, data: bytes) -> Outcome:
    fields = msgspec.msgpack.decode(data)
    error: Exception | None = None
    if "error" in fields:
        code, message, details, origin, executed, names_nodes = fields["error"]
        details = msgspec.msgpack.decode(details)
        error = RpcError(Code(code), message, details, origin=Origin(origin), executed=executed)
        if names_nodes:
            error.names_nodes = True
        if "public" in fields:
            with_view(error, PublicView(**fields["public"]))
    elif "declared" in fields:
        name, values = fields["declared"]
        error = codec_of(method, stored=True).errors[name].decode(values)
    return Outcome(
        fields["result"],
        error,
        fields["digest"],
        fields.get("response", b""),
        fields.get("result_for_json", b""),
    )


def unknown_outcome(method: MethodSpec, why: str) -> RpcError:
    """Create the `ABORTED` error for a call that may or may not have run."""
    message = f"{method.path}: the outcome of the first attempt of this call is unknown: {why}"
    # `executed=False` would tell the caller that it is safe to repeat the call. The details carry the uncertainty.
    return RpcError(Code.ABORTED, message, {"outcome": "unknown"}, executed=True)


def unreadable(method: MethodSpec, problem: Exception) -> RpcError:
    """Log why a stored outcome cannot be decoded, and return the error for the caller."""
    counting_repeats(logger, method.path, problem).warning(
        "failed to decode the stored outcome of a call to %s: %r", method.path, problem
    )
    return unknown_outcome(method, "this server cannot restore the stored outcome; its log says why")


def error_to_keep(method: MethodSpec, error: Exception) -> Exception:
    """Convert a handler's exception to the error that is stored in the idempotency cache.

    An `RpcError` or an exception that the method declares is copied. Any other exception becomes an `UNKNOWN` error.
    """
    sent = translated(error, method.raises)
    if isinstance(sent, (RpcError, *method.raises)):
        return copy_error(sent)
    message = f"{method.path} failed with {type(error).__name__}; see the server's log for the traceback"
    return internal(RpcError(Code.UNKNOWN, message, executed=True), is_logged=True)
