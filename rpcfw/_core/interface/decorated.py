"""Helpers for unwrapping decorated functions, partials and callable objects."""

import functools
import inspect
from collections.abc import Callable
from types import FunctionType
from typing import Any, NamedTuple

from rpcfw._core.checks.capabilities import Flag
from rpcfw._core.interface.guards import unguarded
from rpcfw._core.interface.spec import Offload

BATCHED = Flag("__rpcfw_batched__")
"""The flag that `@rpcfw.batched` sets, so that a server can reject the decorator on a remote method."""
_BLOCKING = "__rpcfw_blocking__"


class BlockingFunction(NamedTuple):
    """A sync function that `@in_thread` or `@in_process` has wrapped, and where it runs."""

    function: Callable[..., Any]
    offload: Offload


def is_async(method: Any) -> bool:
    """Return whether a method is a coroutine function, looking through decorators that use `functools.wraps`.

    Such a decorator may be a sync function that returns a coroutine.
    """
    seen: set[int] = set()
    while id(method) not in seen:
        seen.add(id(method))
        called = type(method).__call__ if callable(method) else None  # for a callable object
        if inspect.iscoroutinefunction(method) or inspect.iscoroutinefunction(called):
            return True
        method = method.func if isinstance(method, functools.partialmethod) else method
        method = getattr(method, "__wrapped__", method)
    return False


def is_blocking_generator(method: Any) -> bool:
    """Return whether a method is a sync generator function, looking through decorators that use `functools.wraps`."""
    function = inspect.unwrap(method, stop=_determines_result)
    # `inspect` reports a mock as both a sync and an async generator function.
    return inspect.isgeneratorfunction(function) and not inspect.isasyncgenfunction(function)


def is_blocking_stream(method: Any) -> bool:
    """Return whether a method is a sync generator function below `@in_thread`, and perhaps other decorators."""
    noted = getattr(method, _BLOCKING, None)
    return isinstance(noted, tuple) and is_blocking_generator(noted[1])


def _determines_result(method: Any) -> bool:
    kinds = inspect.isgeneratorfunction, inspect.isasyncgenfunction, inspect.iscoroutinefunction
    return any(is_kind(method) for is_kind in kinds)


def function_of(method: Any) -> FunctionType | None:
    """Return the function wrapped by a method-like descriptor, such as the result of `functools.cache`, or None."""
    binds = (
        callable(method) and not isinstance(method, type | staticmethod) and hasattr(type(method), "__get__")
    )
    function = inspect.unwrap(method) if binds else None
    return function if isinstance(function, FunctionType) else None


def mark_blocking(method: Any, function: Callable[..., Any], offload: Offload) -> None:
    """Mark an async function as a wrapper that offloads a sync function.

    A server can then run the sync function directly.
    """
    setattr(method, _BLOCKING, (method, function, offload))


def blocking_of(method: Any) -> BlockingFunction | None:
    """Return the sync function behind an async wrapper, together with its `offload` mode.

    Returns None if the method was not marked with `mark_blocking`.
    """
    noted: tuple[Any, Any, Offload] | None = getattr(method, _BLOCKING, None)
    if not isinstance(noted, tuple):  # a mock has every attribute
        return None
    marked, function, offload = noted
    # `functools.wraps` copies the attribute to the wrappers of other decorators, which must not be bypassed.
    if marked is not unguarded(getattr(method, "__func__", method)):
        return None
    if hasattr(method, "__self__"):
        function = function.__get__(method.__self__)
    return BlockingFunction(function, offload)
