"""The result or error that is stored for an idempotency key, and helpers for creating such errors.

An `int` in a `float` field of a dataclass is `2` in the first JSON response, and `2.0` in a replay. Assign a `float`
if the text must be identical.
"""

from __future__ import annotations

import msgspec

from rpcfw._core.failures.public import internal
from rpcfw._core.failures.statuses import translated
from rpcfw._core.interface import MethodSpec
from rpcfw._core.snapshot import copy_error
from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.repeats import counting_repeats
from rpcfw.errors import Code, RpcError

logger = get_logger("rpcfw")


class Outcome(msgspec.Struct, frozen=True):
    """The stored result or error of a call.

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


def unknown(method: MethodSpec, why: str) -> Outcome:
    """Return an `Outcome` with an `ABORTED` error, for a call whose result is unknown."""
    return Outcome(error=unknown_outcome(method, why))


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
    return unknown_outcome(method, "the stored outcome does not match this server's version of the method")


def error_to_keep(method: MethodSpec, error: Exception) -> Exception:
    """Convert a handler's exception to the error that is stored in the idempotency cache.

    An `RpcError` or an exception that the method declares is copied. Any other exception becomes an `UNKNOWN` error.
    """
    sent = translated(error, method.raises)
    if isinstance(sent, (RpcError, *method.raises)):
        return copy_error(sent)
    message = f"{method.path} failed with {type(error).__name__}; the server's log has the traceback"
    return internal(RpcError(Code.UNKNOWN, message, executed=True), is_logged=True)
