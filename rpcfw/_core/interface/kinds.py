"""Type aliases for schemas, and the names that schemas use for built-in types."""

# Container types, enums and Literals are handled in `describer`.

from __future__ import annotations

import datetime
import decimal
import uuid
from collections.abc import Mapping
from typing import Annotated, Any, NewType, get_args, get_origin

_SCALARS: dict[Any, str] = {
    None: "null",
    type(None): "null",
    Any: "any",
    object: "any",
    bool: "bool",
    int: "int",
    float: "float",
    str: "str",
    bytes: "bytes",
    bytearray: "bytes",
    memoryview: "bytes",
    datetime.datetime: "datetime",
    datetime.date: "date",
    datetime.time: "time",
    datetime.timedelta: "timedelta",
    decimal.Decimal: "decimal",
    uuid.UUID: "uuid",
}
KINDS = frozenset({*_SCALARS.values(), "array", "enum", "map", "ref", "set", "tuple", "union"})
"""All values that the "kind" of a type can have."""
KEYS = (
    "any",
    "bool",
    "int",
    "float",
    "str",
    "datetime",
    "date",
    "time",
    "timedelta",
    "decimal",
    "uuid",
    "enum",
)


def scalar_kind(declared: Any) -> str | None:
    """Return the name that schemas use for a built-in scalar type, such as `int`, or None for any other type."""
    try:
        return _SCALARS.get(declared)
    except TypeError:  # not hashable, because of the metadata in an Annotated
        return None


def without_annotations(declared: Any) -> tuple[Any, list[Any]]:
    """Unwrap `Annotated` and `NewType`, and return the underlying type and its metadata (innermost first)."""
    metadata: list[Any] = []
    while True:
        if get_origin(declared) is Annotated:
            declared, *inner = get_args(declared)
            metadata = inner + metadata
        elif isinstance(declared, NewType):
            declared = declared.__supertype__
        else:
            return declared, metadata


Schema = Mapping[str, Any]
"""A schema made of dict, list, str, int, float, bool and None. The schema of a type has a "kind" key."""
Definitions = Mapping[str, Schema]
"""The schemas of classes, by the name that other schemas use to refer to them."""
