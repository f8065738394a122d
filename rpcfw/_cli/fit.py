"""Rates how well a JSON value from the command line matches a type schema.

The members of an untagged union can look alike, so only the whole value shows which of them the user may mean.
"""

import datetime
import decimal
import enum
import uuid
from collections.abc import Iterable, Mapping

import msgspec

from rpcfw._core.interface import Schema
from rpcfw._core.interface.unions import required_fields
from rpcfw._core.tree.unions import named_member

BASE64 = "base64:"
_TEXT_TYPES: Mapping[str, type] = {
    "date": datetime.date,
    "datetime": datetime.datetime,
    "decimal": decimal.Decimal,
    "time": datetime.time,
    "timedelta": datetime.timedelta,
    "uuid": uuid.UUID,
}


class ValueFit(enum.IntEnum):
    """How well a value matches a type. Constraints and validators are not considered."""

    NONE = 0
    CONVERTIBLE = 1
    EXACT = 2


def fit_of(value: object, schema: Schema, definitions: Mapping[str, Schema]) -> ValueFit:
    """Return how well a value matches a type. A collection or a class matches as well as its worst part."""

    def worst(parts: Iterable[tuple[object, Schema]]) -> ValueFit:
        return min((fit_of(part, declared, definitions) for part, declared in parts), default=ValueFit.EXACT)

    match schema["kind"], value:
        case "any" | "message", _:
            return ValueFit.CONVERTIBLE
        case "union", _:
            # If the user names the member explicitly, only that name is checked.
            if schema.get("untagged") and (named := named_member(value)):
                member_name, _ = named
                return _exact_if(member_name in schema["names"])
            return max(fit_of(value, member, definitions) for member in schema["members"])
        case "array" | "set", list() as items:
            return worst((item, schema["items"]) for item in items)
        case "tuple", list() as items if len(items) == len(schema["items"]):
            return worst(zip(items, schema["items"], strict=True))
        case "map", dict() as entries:
            return worst((item, schema["values"]) for item in entries.values())
        case "ref", _:
            fields = _typed_fields(value, definitions[schema["name"]])
            return ValueFit.NONE if fields is None else worst(fields)
    return _scalar_fit(value, schema)


def _typed_fields(value: object, cls: Schema) -> list[tuple[object, Schema]] | None:
    """Return the field values of a class with their types, or None if a field is unknown or missing."""
    types: dict[str, Schema] = {field["name"]: field["type"] for field in cls["fields"]}
    if tag := cls.get("tag"):
        types = {tag["field"]: {"kind": "enum", "values": [tag["value"]]}, **types}
    if isinstance(value, list) and cls["layout"] == "array" and len(value) <= len(types):
        value = dict(zip(types, value, strict=False))
    if not isinstance(value, dict) or not required_fields(cls) <= value.keys() <= types.keys():
        return None
    # A field whose default is None accepts None even if its type does not, as the primary key of a table does.
    nullable = {field["name"] for field in cls["fields"] if "default" in field and field["default"] is None}
    return [(part, types[name]) for name, part in value.items() if part is not None or name not in nullable]


def _scalar_fit(value: object, schema: Schema) -> ValueFit:
    match schema["kind"], value:
        case "enum", _:
            return _exact_if(any(type(value) is type(known) and value == known for known in schema["values"]))
        # A bool is also an int, so it must be handled before the numbers.
        case kind, bool():
            return _exact_if(kind == "bool")
        case ("null", None) | ("int", int()) | ("float", float()):
            return ValueFit.EXACT
        case "float" | "decimal" | "timedelta", int() | float():
            return ValueFit.CONVERTIBLE
        case "str" | "bytes" as kind, str() as text:
            likely = "bytes" if text.startswith(BASE64) else "str"
            return ValueFit.EXACT if kind == likely else ValueFit.CONVERTIBLE
        case kind, str() as text if kind in _TEXT_TYPES:
            return _exact_if(_is_text_of(_TEXT_TYPES[kind], text))
    return ValueFit.NONE


def _is_text_of(cls: type, text: str) -> bool:
    try:
        msgspec.convert(text, cls)
    except msgspec.ValidationError, UnicodeEncodeError:
        return False
    return True


def _exact_if(matches: bool) -> ValueFit:
    return ValueFit.EXACT if matches else ValueFit.NONE
