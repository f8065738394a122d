"""Infers whether two providers or validators are the same one, written once in an interface and again in its class.

Programs for release 0.4.0 rely on this inference, without which both would run. Do not extend it; the explicit way is
to use one object in both places.
"""

from __future__ import annotations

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
"""The usual names of a `**` parameter, whose dict stays empty."""


def equivalence_key(value: Any, depth: int = 6) -> Any:
    """Return data that is equal for two functions or objects that were created in the same way."""
    if type(value) is FunctionType and depth:
        code = value.__code__.replace(co_firstlineno=1, co_linetable=b"", co_flags=0)
        names = [id(value.__globals__.get(name)) for name in code.co_names]
        held = [
            None if name in _KEYWORDS and type(each) is dict and not each else each
            for name, each in inspect.getclosurevars(value).nonlocals.items()
        ]
        held += [value.__defaults__, value.__kwdefaults__]
        held += [getattr(each, "__metadata__", None) for each in annotations_of(value).values()]
        return code, names, equivalence_key(held, depth - 1)
    if isinstance(value, list | set | dict) and not value:  # it may be filled later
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
    if (
        depth
        and inspect.isfunction(inspect.getattr_static(type(value), "__call__", None))
        and not isinstance(value, type)
    ):
        return type(value), equivalence_key(object.__getstate__(value), depth)
    if type(value) is Dependency:
        return equivalence_key(value.provider, depth)
    return (
        (value,)
        if isinstance(
            value, str | bytes | Number | Set | timedelta | date | time | tzinfo | PurePath | UUID | range
        )
        else id(value)
    )
