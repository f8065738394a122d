"""Decides whether a class already has a wire format."""

import datetime
import decimal
import enum
import types
import uuid
from typing import Any

from rpcfw._core.hints import ARRAYS, MAPS, SETS
from rpcfw._core.hints.shape import class_kind_of

_BUILT_IN = frozenset(
    {Any, object, types.NoneType, types.UnionType, bool, int, float, str, bytes, bytearray, memoryview, tuple}
    | {datetime.datetime, datetime.date, datetime.time, datetime.timedelta, decimal.Decimal, uuid.UUID}
    | {*ARRAYS, *SETS, *MAPS}
)


def has_wire_format(cls: type) -> bool:
    """Return whether a class is a supported built-in type, an enum or a class with fields, such as a dataclass."""
    return cls in _BUILT_IN or issubclass(cls, enum.Enum) or bool(class_kind_of(cls))
