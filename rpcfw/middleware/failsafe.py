"""Returns a default value when a non-essential call fails, such as a write to an audit log.

The failure is logged. Use `Fallback` if the result depends on the arguments.
"""

import functools
from collections.abc import AsyncIterator, Callable
from typing import Any

from rpcfw._core.call import Call, Handler
from rpcfw._core.items import WatchedItems, through
from rpcfw._core.snapshot import snapshot
from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.repeats import counting_repeats
from rpcfw.errors import RpcError

logger = get_logger("rpcfw")


class Failsafe:
    """Client middleware that returns a default value instead of raising `RpcError`.

    Declared errors are still raised, and a failed stream ends early. Each failure is logged as a warning, but frequent
    repeats are only counted. Place this middleware before `Retry`, so that calls are retried first. Resumable
    subscriptions are not affected.

    Args:
        result: The value to return for a failed call, or a function that takes the call and the error and returns that
            value. Each caller receives its own copy of an unhashable value, such as a list.

    Example:
        ```python
        rpcfw.connect(url, middleware=[Failsafe(result=[]), Retry()])
        ```
    """

    _is_built_in = True  # marks rpcfw's own middleware; see `_core.checks.built_in`

    def __init__(self, result: Any | Callable[[Call, RpcError], Any] = None) -> None:
        self._result = result

    def __call__(self, handler: Handler) -> Handler:
        """Wrap a handler so that an `RpcError` is replaced by the default value."""

        async def failsafe(call: Call) -> Any:
            streams_out = call.method.kind.streams_out
            if streams_out and call.method._is_resumable:  # the stub needs the error to resume
                return await handler(call)
            try:
                result = await handler(call)
            except RpcError as error:
                _log(call, error)
                if streams_out:
                    return _empty_stream()
                return self._result(call, error) if callable(self._result) else _copy_if_mutable(self._result)
            if streams_out:
                return through(result, lambda items: WatchedItems(items, functools.partial(self._end, call)))
            return result

        return failsafe

    def _end(self, call: Call, error: BaseException | None) -> None:
        if isinstance(error, RpcError):
            _log(call, error)
            # `WatchedItems` raises this in place of the error, so the reader sees a normal end of the stream.
            raise StopAsyncIteration from None


def _log(call: Call, error: RpcError) -> None:
    path = call.method.path
    counting_repeats(logger, path, error).warning("%s failed and the error was suppressed: %s", path, error)


def _copy_if_mutable(result: Any) -> Any:
    """Return a copy of a mutable result. A hashable one may be a sentinel, so it keeps its identity."""
    try:
        hash(result)
    # A writable memoryview raises ValueError.
    except TypeError, ValueError:
        return snapshot(result)
    return result


async def _empty_stream() -> AsyncIterator[Any]:
    for item in list[Any]():
        yield item
