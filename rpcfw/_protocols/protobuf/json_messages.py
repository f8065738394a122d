"""Parses protobuf's JSON format.

`json_format` inspects a message's descriptor again for every object, which takes seconds for a large request. This
module converts the common fields itself, and passes the others to `json_format`.
"""

from __future__ import annotations

import base64
import functools
import json
import math
import re
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message_factory import GetMessageClass

from rpcfw._core.custom_types.messages import TEXTS, message_type
from rpcfw._protocols.protobuf.converter import located
from rpcfw._protocols.protobuf.records import Convert, FieldError, check_oneofs, oneofs_of

_MAX_SEARCHED_BYTES: Final = 1 << 16
_MAX_UNCOMMON_ITEMS: Final = 100
_BASE64: Final = re.compile(r"[\w+/-]*+={0,2}", re.ASCII)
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
    kinds = {field.name: field.message_type or field.enum_type for field in descriptor.fields}
    nullable = {
        name for name, kind in kinds.items() if kind and kind.file.name == "google/protobuf/struct.proto"
    }

    def read(entries: Any) -> dict[str, Any]:
        if type(entries) is not dict:
            raise _UncommonError
        fields, others = {}, {}
        for key, value in entries.items():
            if (step := steps.get(key)) and (value is not None or step[0] in nullable):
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
    if field.message_type and field.message_type.GetOptions().map_entry:
        key, item = (_value_reader(each, is_strict) for each in field.message_type.fields)
        return lambda entries: (
            {key(name): item(value) for name, value in entries.items()}
            if type(entries) is dict
            else _uncommon(entries)
        )
    read = _value_reader(field, is_strict)
    if not field.is_repeated:
        return read

    def read_list(items: Any) -> list[Any]:
        values, uncommon = list[Any](), 0
        for item in items if type(items) is list else _uncommon(items):
            try:
                values.append(read(item))
            except _UncommonError:  # a few such items must not slow down the whole list
                if (uncommon := uncommon + 1) > _MAX_UNCOMMON_ITEMS:
                    raise
                values += getattr(_parsed(field.containing_type, {field.name: [item]}, is_strict), field.name)
        return values

    return read_list


def _well_known_reader(descriptor: Any) -> Convert:
    cls: Any = GetMessageClass(descriptor)
    name = descriptor.full_name
    if descriptor.file.name == "google/protobuf/wrappers.proto":
        read = _value_reader(descriptor.fields[0], True)
        return lambda value: {"value": read(value)}

    def read_time(value: Any) -> Any:
        if type(value) is not str or not re.fullmatch(TEXTS[name][0], value, re.ASCII):
            raise _UncommonError
        (message := cls()).FromJsonString(value)
        return message

    def read_struct(value: Any) -> Any:
        (message := cls()).update(value if type(value) is dict else _uncommon(value))
        return message

    if name == "google.protobuf.Empty":
        return lambda value: value if value == {} else _uncommon(value)
    if name == "google.protobuf.ListValue":
        read_item = _well_known_reader(descriptor.fields[0].message_type)
        return lambda value: read_item(value).list_value if type(value) is list else _uncommon(value)
    if name == "google.protobuf.Value":
        read_parent = _well_known_reader(descriptor.fields_by_name["struct_value"].message_type)
        return lambda value: read_parent({"": value}).fields[""]
    return read_time if name in TEXTS else read_struct if name == "google.protobuf.Struct" else _uncommon


def _value_reader(field: Any, is_strict: bool) -> Convert:
    if inner := field.message_type:
        if _is_uncommon(inner):
            return _well_known_reader(inner)
        return lambda value: _reader(inner, is_strict)(value)  # noqa: PLW0108  # it may be recursive
    if field.enum_type:
        numbers = {key: each.number for each in field.enum_type.values for key in (each.name, each.number)}
        others = range(0) if field.enum_type.is_closed else range(-(2**31), 2**31)

        def read_enum(value: Any) -> Any:
            if type(value) in (str, int) and value in numbers:
                return numbers[value]
            return value if type(value) is int and value in others else _uncommon(value)

        return read_enum
    if field.cpp_type in _INTEGERS:
        return _integer
    if field.type in (field.TYPE_DOUBLE, field.TYPE_FLOAT):
        limit = math.inf if field.type == field.TYPE_DOUBLE else 3e38
        return lambda value: (
            value if type(value) in (int, float) and abs(value) < limit else _not_finite(value)
        )
    if field.type == field.TYPE_BYTES:
        return _bytes
    cls = {field.TYPE_STRING: str, field.TYPE_BOOL: bool}.get(field.type)
    return lambda value: value if type(value) is cls else _uncommon(value)


def _not_finite(value: Any) -> Any:
    return float(value) if value in ("NaN", "Infinity", "-Infinity") else _uncommon(value)


def _bytes(value: Any) -> Any:
    is_plain = type(value) is str and _BASE64.fullmatch(value)
    return base64.urlsafe_b64decode(value + "==") if is_plain else _uncommon(value)


def _integer(value: Any) -> Any:
    if type(value) is int:
        return value
    if type(value) is float and value.is_integer() and abs(value) < 2**53:
        return int(value)
    return int(value) if type(value) is str and value.removeprefix("-").isdecimal() else _uncommon(value)


def _uncommon(value: Any) -> Any:
    raise _UncommonError
