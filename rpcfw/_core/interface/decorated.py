"""Finding the function behind decorators, partials and callable objects."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from types import FunctionType
from typing import Any

from rpcfw._core.interface.spec import Offload

_BLOCKING = "__rpcfw_blocking__"


def is_async(method: Any) -> bool:
    """Whether a method is a coroutine function, also behind decorators that use `functools.wraps`.

    Such a decorator may be a plain ``def`` that returns a coroutine.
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


def function_of(method: Any) -> FunctionType | None:
    """The function behind an object that binds to instances like a function, such as the result of
    `functools.cache`.
    """
    binds = (
        callable(method) and not isinstance(method, type | staticmethod) and hasattr(type(method), "__get__")
    )
    function = inspect.unwrap(method) if binds else None
    return function if isinstance(function, FunctionType) else None


def mark_blocking(method: Any, function: Callable[..., Any], offload: Offload) -> None:
    """Note that a coroutine function only runs a plain function elsewhere.

    A server can then run that function directly.
    """
    setattr(method, _BLOCKING, (method, function, offload))


def blocking_of(method: Any) -> tuple[Callable[..., Any], Offload] | None:
    """The plain function that `mark_blocking` has noted, bound like the method; None for any other method."""
    noted: tuple[Any, Any, Offload] | None = getattr(method, _BLOCKING, None)
    if noted is None:
        return None
    marked, function, offload = noted
    if marked is not getattr(method, "__func__", method):  # another decorator has copied the attribute
        return None
    return (function.__get__(method.__self__) if hasattr(method, "__self__") else function), offload
