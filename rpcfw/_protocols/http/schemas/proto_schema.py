"""Describes protobuf's JSON mapping of a message in JSON Schema. This module does not import protobuf."""

from collections.abc import Callable
from typing import Any, Final

from rpcfw._core.custom_types.messages import JSON_TYPES, all_fields, json_name

Schema = dict[str, Any]
Define = Callable[[Any, Callable[[], Schema]], Schema]
"""Takes a descriptor and a function that builds its schema, and returns a reference to that schema."""

_WELL_KNOWN: Final[dict[str, Schema]] = {
    "Timestamp": {"type": "string", "format": "date-time"},
    "Duration": {"type": "string", "pattern": r"^-?[0-9]+(\.[0-9]{1,9})?s$"},
    "FieldMask": {"type": "string"},
    "Struct": {"type": "object"},
    "ListValue": {"type": "array", "items": {}},
    "Value": {},
    "Any": {"type": "object", "properties": {"@type": {"type": "string"}}, "additionalProperties": True},
}


def message_schema(descriptor: Any, define: Define) -> Schema:
    """Return the schema of a message, given its descriptor."""
    if descriptor.full_name not in JSON_TYPES:
        return define(descriptor, lambda: _object(descriptor, define))
    # The other types with a special JSON form are wrappers such as Int32Value, which are written as their only field.
    is_wrapper = descriptor.name not in _WELL_KNOWN
    return _single(descriptor.fields[0], define) if is_wrapper else dict(_WELL_KNOWN[descriptor.name])


def field_schema(field: Any, define: Define) -> Schema:
    """Return the schema of a field, given its descriptor."""
    if is_map(field):
        return {
            "type": "object",
            "additionalProperties": _single(field.message_type.fields_by_name["value"], define),
        }
    return {"type": "array", "items": _single(field, define)} if field.is_repeated else _single(field, define)


def is_map(field: Any) -> bool:
    """Return whether a field is a map."""
    return bool(field.message_type and field.message_type.GetOptions().map_entry)


def _object(descriptor: Any, define: Define) -> Schema:
    properties = {json_name(field): field_schema(field, define) for field in all_fields(descriptor)}
    schema = {"type": "object", "title": descriptor.name, "properties": properties}
    if required := [field.json_name for field in descriptor.fields if field.is_required]:
        schema["required"] = required
    # Each field of a oneof forbids the others.
    for names in ([*map(json_name, oneof.fields)] for oneof in descriptor.oneofs if len(oneof.fields) > 1):
        for name in names:
            others = {other: False for other in names if other != name}
            schema.setdefault("dependentSchemas", {})[name] = {"properties": others}
    return schema


def _single(field: Any, define: Define) -> Schema:
    if field.message_type:
        return message_schema(field.message_type, define)
    if enum := field.enum_type:
        if enum.full_name == "google.protobuf.NullValue":
            return {"type": "null"}
        names = {"type": "string", "enum": [value.name for value in enum.values]}
        return define(enum, lambda: names if enum.is_closed else {"anyOf": [names, {"type": "integer"}]})
    if field.type == field.TYPE_BYTES:
        return {"type": "string", "contentEncoding": "base64"}
    scalars: dict[int, Schema] = {
        field.CPPTYPE_STRING: {"type": "string"},
        field.CPPTYPE_BOOL: {"type": "boolean"},
        field.CPPTYPE_INT32: {"type": "integer", "minimum": -(2**31), "maximum": 2**31 - 1},
        field.CPPTYPE_UINT32: {"type": "integer", "minimum": 0, "maximum": 2**32 - 1},
        field.CPPTYPE_INT64: {"type": "string", "format": "int64", "pattern": "^-?[0-9]+$"},
        field.CPPTYPE_UINT64: {"type": "string", "format": "uint64", "pattern": "^[0-9]+$"},
    }
    return scalars.get(
        field.cpp_type, {"anyOf": [{"type": "number"}, {"enum": ["NaN", "Infinity", "-Infinity"]}]}
    )
