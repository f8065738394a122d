"""Errors for results that do not match their declared type. The values are logged but not sent to the caller."""

import inspect
from typing import Any

from rpcfw._core.call import Handler
from rpcfw._core.codec import MessageError
from rpcfw._core.failures.public import internal
from rpcfw._core.interface.refusals import label
from rpcfw._core.method_codec import MethodCodec
from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.repeats import counting_repeats
from rpcfw.errors import Code, RpcError

logger = get_logger("rpcfw")


def result_error(
    codec: MethodCodec, handler: Handler | None, error: Exception, result: Any = ...
) -> RpcError:
    """Return the error for a result or stream item that cannot be encoded as its declared type.

    The value is only logged, because the caller may not be allowed to see it.

    Args:
        codec: the method's codec.
        handler: the handler that returned the result, without middleware.
        error: the exception raised by the codec.
        result: the method's return value. Omit it for a stream item. The default is `...` because None is a value.
    """
    plan, declared = codec.items_out or codec.result, label(codec.spec.result)
    problem = plan.encoding_error(error, result)
    hint = "; is a `return` statement missing?" if result is None else ""
    _log(codec, handler, f"{problem}{hint}", declared)
    message = f"{codec.path}: the result does not match the declared type {declared}: {problem.summary}{hint}"
    return internal(RpcError(Code.INTERNAL, message), is_logged=True)


def no_stream_error(codec: MethodCodec, handler: Handler, result: Any) -> RpcError:
    """Return the error for a streaming method that did not return an async iterator."""
    problem = (
        f"the result must be an async iterator, not {type(result).__name__}; use `async def` with `yield`"
    )
    _log(codec, handler, problem, "a stream")
    return internal(RpcError(Code.INTERNAL, f"{codec.path}: {problem}"), is_logged=True)


def _log(codec: MethodCodec, handler: Handler | None, problem: str, declared: str) -> None:
    error = MessageError(problem)
    if handler is not None:
        error.add_note(f"returned by {_source_of(handler)}")
    counting_repeats(logger, codec.path).error(
        "%s returned an invalid value; expected %s", codec.path, declared, exc_info=error
    )


def _source_of(handler: Any) -> str:
    """Return the name and source location of the user function behind a handler."""
    function = inspect.unwrap(getattr(handler, "function", handler))
    function = getattr(function, "__func__", function)
    code = getattr(function, "__code__", None)
    name = getattr(function, "__qualname__", repr(function))
    return f"{name}, {code.co_filename}, line {code.co_firstlineno}" if code is not None else name
