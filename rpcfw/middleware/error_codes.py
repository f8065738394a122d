"""The `ErrorCodes` middleware, which maps exception types to status codes."""

import functools
import logging
from collections.abc import Collection, Mapping
from typing import Any, Final

from rpcfw._core.call import Call, Handler
from rpcfw._core.failures.public import PublicView, with_view
from rpcfw._core.failures.statuses import translated
from rpcfw._core.items import WatchedItems, through
from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.repeats import counting_repeats
from rpcfw.errors import Code, RpcError

logger = get_logger("rpcfw")

_SERVER_FAULTS: Final = (Code.UNKNOWN, Code.INTERNAL, Code.UNAVAILABLE, Code.DATA_LOSS)
"""The codes whose exceptions are logged as errors."""


class ErrorCodes:
    """Server middleware that reports exceptions of the given types with a status code other than UNKNOWN.

    It covers methods, their streams and dependencies, and later middleware. If several base classes of an exception are
    mapped, the nearest one applies. Declared errors and `RpcError` are never changed, and an entry for `Exception`
    does not cover Starlette's ``HTTPException``.

    Example:
        ```python
        rpcfw.serve(Orders(), middleware=[ErrorCodes({NoResultFound: rpcfw.Code.NOT_FOUND})])
        ```

    Args:
        codes: The code for each exception type.
        expose: The keys of `codes` whose exception text is sent to the caller. Otherwise, rpcfw's clients learn its
            type, and other callers only the code.
    """

    _is_built_in = True  # marks rpcfw's own middleware; see `_core.checks.built_in`

    def __init__(self, codes: Mapping[Any, Code], *, expose: Collection[type[Exception]] = ()) -> None:
        _check(codes, expose)
        self._codes = dict(codes)
        self._exposed = frozenset(expose)

    def __call__(self, handler: Handler) -> Handler:
        """Wrap a handler so that its exceptions are mapped."""

        async def map_errors(call: Call) -> Any:
            try:
                result = await handler(call)
            except Exception as error:
                self._raise_mapped(call, error)
                raise
            # If the method has not returned a stream, pass its result on, so that the dispatcher reports that.
            if call.method.kind.streams_out and hasattr(result, "__aiter__"):
                ended = functools.partial(self._raise_mapped, call)
                return through(result, lambda items: WatchedItems(items, ended))
            return result

        return map_errors

    def _raise_mapped(self, call: Call, error: BaseException | None) -> None:
        """Raise the `RpcError` for an exception, or return if the exception is not mapped."""
        cause: Any = error
        while type(cause) is ExceptionGroup and len(cause.exceptions) == 1:  # from a task group
            cause = cause.exceptions[0]
        if not isinstance(cause, Exception) or isinstance(cause, (RpcError, *call.method.raises)):
            return
        kind = next((cls for cls in type(cause).__mro__ if cls in self._codes), None)
        # `translated` converts exceptions that have a status of their own, such as an ``HTTPException``.
        if kind is None or (kind is Exception and translated(cause) is not cause):
            return
        code, summary = self._codes[kind], f"{call.method.path} failed with {type(cause).__name__}"
        level = logging.ERROR if code in _SERVER_FAULTS else logging.DEBUG
        counting_repeats(logger, call.method.path, error).log(level, "%s", summary, exc_info=error)
        if kind in self._exposed and str(cause):
            raise RpcError(code, str(cause), executed=True) from error
        public = PublicView(code.name.lower().replace("_", " "))
        raise with_view(RpcError(code, summary, executed=True), public) from error


def _check(codes: Any, expose: Any) -> None:
    if not hasattr(codes, "items"):
        raise TypeError(f"codes must be a mapping such as {{KeyError: rpcfw.Code.NOT_FOUND}}, got {codes!r}")
    for kind, code in codes.items():
        if not (isinstance(kind, type) and issubclass(kind, Exception)) or issubclass(kind, RpcError):
            raise TypeError(
                f"each key of codes must be one Exception class other than RpcError, got {kind!r}"
            )
        if not isinstance(code, Code):
            raise TypeError(
                f"{kind.__name__} must map to an error code such as rpcfw.Code.NOT_FOUND, got {code!r}"
            )
    if not isinstance(expose, Collection):
        raise TypeError(f"expose must be a list of exception types such as [ValueError], got {expose!r}")
    if unmapped := set[Any](expose) - set(codes):  # pyright: ignore[reportUnknownArgumentType]
        raise ValueError(f"expose contains {unmapped.pop()!r}, which has no code; add it to codes")
