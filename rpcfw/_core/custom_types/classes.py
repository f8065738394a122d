"""Finds the class behind an annotation, and decides whether it already has a wire format."""

from __future__ import annotations

import datetime
import decimal
import enum
import types
import uuid
from typing import Annotated, Any, NewType, get_args, get_origin

from rpcfw._core.hints import ARRAYS, MAPS, SETS, UnresolvedAnnotation, aliased, is_alias
from rpcfw._core.hints.shape import sort_of

_MAX_WRAPPERS = 100
"""Stops the unwrapping of a circular alias, which is reported when the interface is declared."""
_BUILT_IN = frozenset(
    {Any, object, types.NoneType, types.UnionType, bool, int, float, str, bytes, bytearray, memoryview, tuple}
    | {datetime.datetime, datetime.date, datetime.time, datetime.timedelta, decimal.Decimal, uuid.UUID}
    | {*ARRAYS, *SETS, *MAPS}
)


def unwrapped(declared: Any) -> tuple[Any, list[Any]]:
    """Return the type inside `Annotated`, NewTypes and aliases, and the metadata of `Annotated`, innermost first."""
    notes: list[Any] = []
    for _ in range(_MAX_WRAPPERS):
        if get_origin(declared) is Annotated:
            declared, *inner = get_args(declared)
            notes[:0] = inner
        elif isinstance(declared, NewType):
            declared = declared.__supertype__
        elif is_alias(declared):
            try:
                declared = aliased(declared)
            except UnresolvedAnnotation:
                break
        else:
            break
    return declared, notes


def has_wire_format(cls: type) -> bool:
    """Return whether a class is a supported built-in type, an enum or a class with fields, such as a dataclass."""
    return cls in _BUILT_IN or issubclass(cls, enum.Enum) or bool(sort_of(cls))
