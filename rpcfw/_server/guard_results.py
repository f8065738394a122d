"""Decides whether None from a guard admits a call. A guard says so with its annotation: `-> None` or `-> bool`.

A guard is a function that runs before a remote method and can reject the call. None is ambiguous: a guard that raises
errors returns it on success, whereas a lookup returns it on failure.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Generator, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from types import FunctionType, NoneType
from typing import Any, Never, NoReturn

from rpcfw._core.checks.function_bodies import returns_nothing
from rpcfw._core.hints import (
    UnresolvedAnnotation,
    alternatives_of,
    arguments_of,
    class_of,
    signature_of,
    unwrapped,
)
from rpcfw._core.hints.scope import Scope
from rpcfw._core.interface.dependencies import Dependency, function_behind
from rpcfw._server.inferred_guards import OnNone, infer_on_none

_NOTHING = (None, NoneType, NoReturn, Never)
_ENTERED = (
    Iterator,
    Generator,
    AbstractContextManager,
    AsyncIterator,
    AsyncGenerator,
    AbstractAsyncContextManager,
)
_UNKNOWN = (Any, object, inspect.Signature.empty)


def on_none_of(guard: Dependency) -> OnNone:
    """Return the effect of None from a guard. Log a warning if its annotation and its source leave that in doubt."""
    function = function_behind(guard.provider)
    # A generator guard usually has a bare `yield`, whose None is not a decision. A built-in has no source to examine.
    if not isinstance(function, FunctionType) or _is_generator(function):
        return "admit"
    declared = _declared_types(function)
    value_types = [each for each in declared if each not in _NOTHING]
    # A lambda cannot contain `raise`, so its result is taken as its decision.
    if value_types == [bool] or function.__name__ == "<lambda>":
        return "reject"
    if not value_types or returns_nothing(function):
        return "admit"
    if guard.enter or any(class_of(each) in _ENTERED for each in value_types):
        # The guard returns a context manager, and None is the value of entering it, as with an `asyncio.Lock`.
        return "admit"
    may_return_none = any(each in _NOTHING or each in _UNKNOWN for each in declared)
    if not may_return_none:
        return "reject"  # a guard that is declared `-> User` has found no user
    return infer_on_none(function)


def _is_generator(function: FunctionType) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def _declared_types(function: FunctionType) -> list[object]:
    """Return the members of a function's return annotation, which describe its result after it has been awaited."""
    written = {"return": signature_of(function).return_annotation}
    try:
        ((_, hint),) = Scope(function, function.__globals__, {}).resolve(written)
    except UnresolvedAnnotation:
        return [Any]
    cls = class_of(hint)
    if isinstance(cls, type) and issubclass(cls, Awaitable):
        *_, hint = arguments_of(hint) or (Any,)
    inner, _ = unwrapped(hint)
    return [*alternatives_of(inner)]
