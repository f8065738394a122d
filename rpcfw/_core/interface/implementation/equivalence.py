"""Infers whether two providers or validators are the same one, written once in an interface and again in its class.

Otherwise both would run, and a validator that converts euros to cents would do so twice. Do not extend this inference;
the explicit way is to use one object in both places.
"""

import functools
import inspect
from collections.abc import Set
from datetime import date, time, timedelta, tzinfo
from numbers import Number
from pathlib import PurePath
from types import BuiltinMethodType, FunctionType, MethodType
from typing import Any, cast
from uuid import UUID

from rpcfw._core.hints import annotations_of
from rpcfw._core.interface.dependencies import Dependency

_KEYWORDS = ("kwargs", "kwds", "kw", "keywords", "options", "opts")
"""The usual names of a `**` parameter.

Empty dicts are normally compared by identity, because the program may fill them later. If a closure captures an empty
dict under one of these names, the dict is assumed to stay empty and is ignored.
"""
_COMPARED_BY_VALUE = (str, bytes, Number, Set, timedelta, date, time, tzinfo, PurePath, UUID, range)


def equivalence_key(value: Any, depth: int = 6) -> Any:
    """Return data that is equal for two functions or objects that were created in the same way.

    An object that is only equivalent to itself is represented by its `id`. A value is wrapped in a tuple, so that an
    integer cannot be mistaken for an `id`. `depth` limits the recursion.
    """
    if type(value) is FunctionType and depth:
        return _function_key(value, depth)
    if isinstance(value, list | set | dict) and not value:
        # Two empty collections are equal now, but the program may later fill them with different items.
        return id(value)
    if type(value) in (list, tuple, dict) and depth:
        parts = [*value, *value.values()] if type(value) is dict else cast(Any, value)
        return [equivalence_key(each, depth - 1) for each in parts]
    if type(value) is functools.partial:
        return equivalence_key([value.func, value.args, value.keywords or None], depth)
    if type(value) is MethodType:
        return equivalence_key([value.__func__, value.__self__], depth)
    if type(value) is BuiltinMethodType:
        return (value,)
    if depth and _is_callable_instance(value):
        return type(value), equivalence_key(object.__getstate__(value), depth)
    if type(value) is Dependency:
        return equivalence_key(value.provider, depth)
    return (value,) if isinstance(value, _COMPARED_BY_VALUE) else id(value)


def _function_key(function: FunctionType, depth: int) -> tuple[object, ...]:
    """Return a key made of a function's code, the globals that it uses, and the values that it has captured."""
    # Line numbers and flags depend on where a function is defined.
    code = function.__code__.replace(co_firstlineno=1, co_linetable=b"", co_flags=0)
    used_globals = [id(function.__globals__.get(name)) for name in code.co_names]
    captured: list[object] = []
    for name, value in inspect.getclosurevars(function).nonlocals.items():
        is_empty_kwargs = name in _KEYWORDS and type(value) is dict and not value
        captured.append(None if is_empty_kwargs else value)
    captured += [function.__defaults__, function.__kwdefaults__]
    captured += [getattr(each, "__metadata__", None) for each in annotations_of(function).values()]
    return code, used_globals, equivalence_key(captured, depth - 1)


def _is_callable_instance(value: object) -> bool:
    method = inspect.getattr_static(type(value), "__call__", None)
    return inspect.isfunction(method) and not isinstance(value, type)
