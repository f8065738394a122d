"""Parses protobuf's JSON format.

`json_format` inspects a message's descriptor again for every object, which takes seconds for a large request. This
module converts the common fields itself, and passes the others to `json_format`.
"""

from __future__ import annotations

import functools
import json
import math
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message_factory import GetMessageClass

from rpcfw._core.custom_types.messages import message_type
from rpcfw._protocols.protobuf.converter import located
from rpcfw._protocols.protobuf.records import Convert, FieldError, check_oneofs, oneofs_of

_MAX_SEARCHED_BYTES: Final = 1 << 16
_INTEGERS: Final = (
    FieldDescriptor.CPPTYPE_INT32,
    FieldDescriptor.CPPTYPE_INT64,
    FieldDescriptor.CPPTYPE_UINT32,
    FieldDescriptor.CPPTYPE_UINT64,
)


class _UncommonError(Exception):
    """Raised for a value that `json_format` must convert or reject."""


def parse_json(descriptor: Any, data: bytes, *, is_strict: bool = False) -> Any:
    """Return the message in a JSON document. Unknown fields are ignored, as are unknown enum names by default."""
    document, cls = json.loads(data.decode(), object_pairs_hook=_unique), GetMessageClass(descriptor)
    if type(document) is not dict or _is_uncommon(descriptor):
        return _parsed(descriptor, document, is_strict)
    fields = _reader(descriptor, is_strict)(document)
    try:
        return cls(**fields)
    except (TypeError, ValueError) as error:  # a number is out of range
        raise (located(descriptor, fields) if len(data) <= _MAX_SEARCHED_BYTES else None) or error from None


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    entries = dict(pairs)
    if len(entries) < len(pairs):
        repeated = next(key for key, _ in pairs if entries.pop(key, pairs) is pairs)
        raise ValueError(f"duplicate key {repeated}")
    return entries


def _parsed(descriptor: Any, document: Any, is_strict: bool) -> Any:
    return message_type(GetMessageClass(descriptor)).part_from_json(document, ignores_enums=not is_strict)


def _is_uncommon(descriptor: Any) -> bool:
    return bool(descriptor.full_name.startswith("google.protobuf.") or descriptor.extension_ranges)


@functools.lru_cache(maxsize=4096)
def _reader(descriptor: Any, is_strict: bool) -> Convert:
    """Return a function that converts a JSON object to the keyword arguments of a message."""
    steps = {field.name: (field.name, _field_reader(field, is_strict)) for field in descriptor.fields}
    steps |= {field.json_name: steps[field.name] for field in descriptor.fields}
    oneofs = oneofs_of(descriptor.fields)

    def read(entries: Any) -> dict[str, Any]:
        if type(entries) is not dict:
            raise _UncommonError
        fields, others = {}, {}
        for key, value in entries.items():
            if step := steps.get(key):
                try:
                    fields[step[0]] = step[1](value)
                except _UncommonError:
                    others[key] = value
                except Exception as error:
                    raise FieldError(key, error) from None
        if others:
            fields |= {
                field.name: value for field, value in _parsed(descriptor, others, is_strict).ListFields()
            }
        if oneofs:
            check_oneofs(oneofs, fields)
        return fields

    return read


def _field_reader(field: Any, is_strict: bool) -> Convert:
    read = _value_reader(field, is_strict)
    if not field.is_repeated:
        return read
    return lambda items: list(map(read, items)) if type(items) is list else _uncommon(items)


def _value_reader(field: Any, is_strict: bool) -> Convert:
    if inner := field.message_type:
        is_special = _is_uncommon(inner) or inner.GetOptions().map_entry
        return _uncommon if is_special else lambda value: _reader(inner, is_strict)(value)  # noqa: PLW0108  # it may be recursive
    if field.enum_type:
        numbers = {key: each.number for each in field.enum_type.values for key in (each.name, each.number)}
        return lambda value: (
            numbers[value] if type(value) in (str, int) and value in numbers else _uncommon(value)
        )
    if field.cpp_type in _INTEGERS:
        return _integer
    if field.type == field.TYPE_DOUBLE:
        return lambda value: (
            value if type(value) in (int, float) and math.isfinite(value) else _uncommon(value)
        )
    cls = {field.TYPE_STRING: str, field.TYPE_BOOL: bool}.get(field.type)
    return lambda value: value if type(value) is cls else _uncommon(value)


def _integer(value: Any) -> Any:
    if type(value) is int:
        return value
    return int(value) if type(value) is str and value.removeprefix("-").isdecimal() else _uncommon(value)


def _uncommon(value: Any) -> Any:
    raise _UncommonError
