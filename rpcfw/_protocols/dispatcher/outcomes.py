"""Decides what a caller is told of the exception that a handler has raised.

A declared error is sent as itself. Any other exception becomes an `RpcError`; its text and traceback leave the server
only in dev mode. How either is sent is up to the protocol.
"""

from __future__ import annotations

import asyncio
import dataclasses
import traceback
from typing import TypeGuard

from rpcfw._core.codec import MessageError
from rpcfw._core.method_codec import ErrorCodec, MethodCodec
from rpcfw._core.text.logs import get_logger
from rpcfw.crash_points import tell_host
from rpcfw.errors import REDIRECT_TO, Code, Origin, Redirect, RpcError, ServiceError

logger = get_logger("rpcfw")

_PLAIN = (str, int, float, type(None))
_FOR_RETRIES = ("retry_after_s", "waited_s")
"""Details that tell a caller whether it may call again."""


def is_refusal(error: BaseException) -> TypeGuard[RpcError]:
    """Whether a call that ended with this before its handler began may be made again.

    Not where a middleware says that it has done the work itself, nor where a call that it made has failed: that one may
    have run.
    """
    if not isinstance(error, RpcError):
        return False
    return error.executed is False or (error.executed is None and error.origin is Origin.LOCAL)


def is_redirect(error: BaseException) -> TypeGuard[Redirect]:
    """Whether a handler sends its caller to another node: it has done nothing itself."""
    return isinstance(error, Redirect) and error.origin is Origin.LOCAL


def told(codec: MethodCodec, error: BaseException, *, dev: bool) -> Exception:
    """What the caller is told of what a handler raised: an `RpcError`, or an error that the method declares.

    Never raises, whatever that is. The log has what the caller does not learn.
    """
    try:
        return _told(codec, error, dev=dev)
    except Exception as problem:  # its own __str__ may fail, its fields may be anything
        return untellable(codec, error, problem)


def untellable(codec: MethodCodec, error: BaseException, problem: Exception) -> RpcError:
    """What the caller is told of an error whose text or fields cannot be read."""
    what = f"{codec.path} failed with {type(error).__name__}, which cannot be told: {type(problem).__name__}"
    logger.error("%s", what, exc_info=problem)
    return RpcError(Code.INTERNAL, what)


def _told(codec: MethodCodec, error: BaseException, *, dev: bool) -> Exception:
    if is_redirect(error):
        return error
    if isinstance(error, RpcError):  # the handler ran, whatever happened further down
        # a node that another server has named does not serve this service
        details = {name: value for name, value in error.details.items() if name != REDIRECT_TO}
        own = RpcError(error.code, error.message, details, executed=True)
        return outward(codec.path, own, error, dev=dev)
    declared = declared_as(codec, error)
    if declared is not None and isinstance(error, Exception):
        try:
            return error if type(error) is declared.error else _narrowed(declared, error)
        except MessageError as problem:
            return unsendable(codec, error, problem)
    if isinstance(error, asyncio.CancelledError):
        return RpcError(Code.CANCELLED, f"{codec.path}: the handler was cancelled")
    tell_host(error)
    logger.error(
        "%s failed: %s: %s%s", codec.path, type(error).__name__, error, how_to_declare(error), exc_info=error
    )
    if not dev:
        message = f"{codec.path} failed with {type(error).__name__}; the server's log has the traceback"
        return RpcError(Code.UNKNOWN, message)
    failure = RpcError(Code.UNKNOWN, f"{codec.path} failed: {type(error).__name__}: {error}")
    failure.remote_traceback = "".join(traceback.format_exception(error))
    return failure


def outward(path: str, answer: RpcError, error: RpcError, *, dev: bool = False) -> RpcError:
    """An error as the caller gets it: without the addresses that this server itself calls.

    Args:
        path: the method that was called.
        answer: the error as it would be sent.
        error: the same as it was raised.
        dev: send all of it.
    """
    if dev or not (error.origin is Origin.CONNECTION or error.names_nodes):
        return answer
    logger.warning("%s: a call that it made has failed: %s: %s", path, error.code.name, error.message)
    message = f"{path}: a call that it made has failed; the server's log says where"
    details = {name: value for name, value in error.details.items() if name in _FOR_RETRIES}
    return RpcError(error.code, message, details, executed=answer.executed)


def unsendable(codec: MethodCodec, error: BaseException, problem: MessageError) -> RpcError:
    """What the caller is told of a declared error with a field that cannot be sent."""
    return RpcError(Code.INTERNAL, f"{codec.path} raised {type(error).__name__}: {problem}")


def declared_as(codec: MethodCodec, error: BaseException) -> ErrorCodec | None:
    """The declared class as which an error is sent: its own, or the nearest base class."""
    if codec.errors:
        for cls in type(error).__mro__:
            declared = codec.errors.get(cls.__name__)
            if declared is not None and declared.error is cls:
                return declared
    return None


def how_to_declare(error: BaseException) -> str:
    """A hint for the log, where a `ServiceError` was raised that the method does not declare."""
    if not isinstance(error, ServiceError):
        return ""
    name = type(error).__name__
    return f"; to have it arrive as itself, list it in the interface: @rpcfw.method(raises=[{name}])"


def _narrowed(declared: ErrorCodec, error: Exception) -> Exception:
    """An error of a subclass as one of the declared class, without what only the subclass has."""
    if dataclasses.is_dataclass(declared.error) or all(isinstance(arg, _PLAIN) for arg in error.args):
        return declared.decode(declared.encode(error))
    return declared.error(str(error))  # UnicodeDecodeError has all that it could not decode
