"""The errors for results that are not of the declared type: the log gets their values, the caller does not."""

from __future__ import annotations

import inspect
from typing import Any

from rpcfw._core.call import Handler
from rpcfw._core.codec import MessageError
from rpcfw._core.interface.refusals import label
from rpcfw._core.method_codec import MethodCodec
from rpcfw._core.text.logs import get_logger
from rpcfw.errors import Code, RpcError

logger = get_logger("rpcfw")


def result_error(codec: MethodCodec, handler: Handler, error: Exception, result: Any = ...) -> RpcError:
    """What to raise when a result, or an item of a stream, cannot be encoded as what is declared.

    Its values are for the log alone: nothing says that the caller may see them.

    Args:
        codec: of the method.
        handler: gave the result; without middleware.
        error: what the codec raised.
        result: what the method returned; left out for an item.
    """
    plan, declared = codec.items_out or codec.result, label(codec.spec.result)
    problem = plan.encoding_error(error, result)
    hint = "; does the method end without a `return`?" if result is None else ""
    _log(codec, handler, f"{problem}{hint}", declared)
    message = f"{codec.path}: the result does not fit {declared}: {problem.summary}{hint}"
    return RpcError(Code.INTERNAL, message)


def no_stream_error(codec: MethodCodec, handler: Handler, result: Any) -> RpcError:
    """What to raise when a method that streams has returned something else. Arguments as for `result_error`."""
    problem = (
        f"the result must be an async iterator, not {type(result).__name__}; write `async def` with a `yield`"
    )
    _log(codec, handler, problem, "a stream")
    return RpcError(Code.INTERNAL, f"{codec.path}: {problem}")


def _log(codec: MethodCodec, handler: Handler, problem: str, declared: str) -> None:
    error = MessageError(problem)
    error.add_note(f"returned by {_source_of(handler)}")
    logger.error("%s returned a value that does not fit %s", codec.path, declared, exc_info=error)


def _source_of(handler: Any) -> str:
    """The user's function behind a handler, and where it is written."""
    function = inspect.unwrap(getattr(handler, "function", handler))
    function = getattr(function, "__func__", function)
    code = getattr(function, "__code__", None)
    name = getattr(function, "__qualname__", repr(function))
    return f"{name}, {code.co_filename}, line {code.co_firstlineno}" if code is not None else name
