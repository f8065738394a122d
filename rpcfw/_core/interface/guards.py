"""Wraps a function so that a check runs before it, for access rules on functions that are not remote methods.

Middleware enforces a rule such as `@requires("admin")` on a remote method, but never sees the call of a helper or a
provider. The decorator cannot know which kind it is applied to, so it always adds a wrapper, which a server removes
from remote methods.
"""

from __future__ import annotations

import functools
import inspect
import weakref
from collections.abc import AsyncGenerator, Callable, Collection, Generator
from types import FunctionType, MethodType
from typing import Any

from rpcfw._core.interface.dependencies import warn_once

CACHED = type(functools.cache(len))
"""The class of the wrappers that `functools.cache` and `functools.lru_cache` return."""
_SKIP_WARNING = (
    "an override or a decorator can skip the access rule of {}; add the rule as its outermost decorator"
)

Check = Callable[..., None]
"""Raises an error to reject a call. It may receive the call's positional arguments."""

_checks = weakref.WeakKeyDictionary[Any, Check]()


def guarded(function: Callable[..., Any], check: Check) -> Callable[..., Any]:
    """Return a function of the same kind that calls `check` before it runs."""

    def call(*arguments: Any, **keywords: Any) -> Any:
        check(*arguments)
        # If a module-level function's name refers to another object, a decorator was applied on top of this wrapper.
        outer = getattr(function, "__globals__", {}).get(function.__qualname__)
        if outer is not wrapper and _may_skip(outer):
            warn_once(_SKIP_WARNING.format(function.__qualname__))
        return function(*arguments, **keywords)

    async def call_async(*arguments: Any, **keywords: Any) -> Any:
        return await call(*arguments, **keywords)

    def generate(*arguments: Any, **keywords: Any) -> Generator[Any, Any, Any]:
        return (yield from call(*arguments, **keywords))

    async def generate_async(*arguments: Any, **keywords: Any) -> AsyncGenerator[Any, Any]:
        # This is `yield from` for async generators: it forwards sent values and thrown exceptions.
        items = call(*arguments, **keywords)
        step = items.asend(None)
        while True:
            try:
                item = await step
            except StopAsyncIteration:
                return
            try:
                step = items.asend((yield item))
            except BaseException as error:  # a provider receives the error of a failed call at its `yield`
                step = items.athrow(error)

    kinds: dict[Any, Any] = {
        inspect.iscoroutinefunction: call_async,
        inspect.isgeneratorfunction: generate,
        inspect.isasyncgenfunction: generate_async,
    }
    wrapper = next((each for is_kind, each in kinds.items() if is_kind(function)), call)
    _checks[wrapper] = check
    names = (*functools.WRAPPER_ASSIGNMENTS, "cache_clear", "cache_info")
    return functools.wraps(function, names)(wrapper)


def checks_of(function: Any) -> list[Check]:
    """Return the checks of a function and of those that it wraps with `functools.wraps`."""
    layers: list[Any] = []
    # `unwrap` passes each wrapper to `stop`, and continues because `append` returns None.
    inspect.unwrap(getattr(function, "__func__", function), stop=layers.append)
    return [_checks[each] for each in layers if type(each) is FunctionType and each in _checks]


def _may_skip(function: Any) -> bool:
    """Return whether the outermost decorator of a guarded function might skip the check, as a cache hit does.

    Wrappers from rpcfw and contextlib are assumed not to skip the check.
    """
    outer = getattr(function, "__func__", function)
    module = getattr(outer, "__globals__", {}).get("__name__", "")
    return not module.startswith(("rpcfw.", "contextlib")) and bool(checks_of(outer))


def report_skipped(cls: type, remote: Collection[str] = ()) -> None:
    """Warn if an override or a cache skips the check of a method. Middleware checks those in `remote`."""
    for base in cls.__mro__[:-1]:  # without `object`
        for name, member in [*vars(base).items()]:
            function = member.func if type(member) is functools.cached_property else member
            if type(function) in (FunctionType, CACHED, staticmethod, classmethod) and checks_of(function):
                effective = inspect.getattr_static(cls, name)  # `member`, or its override
                if name not in remote and (_may_skip(effective) or not checks_of(effective)):
                    warn_once(_SKIP_WARNING.format(f"{cls.__name__}.{name}"))


def unguarded(method: Any) -> Any:
    """Return a remote method without the outer wrappers from `guarded`, because middleware enforces its rules."""
    function = inner = method.__func__ if type(method) is MethodType else method
    while type(inner) is FunctionType and inner in _checks:
        inner = vars(inner)["__wrapped__"]
    if inner is function:
        return method
    return inner if function is method else MethodType(inner, method.__self__)
