"""Describes Python types as JSON Schema (draft 2020-12), in the form that the JSON codec reads and writes.

Pydantic describes its own models and types. It is imported only if a declared type needs it.
"""

from __future__ import annotations

import collections
import dataclasses
import datetime
import decimal
import enum
import inspect
import itertools
import json
import re
import uuid
from collections.abc import Callable, Iterable, Sequence
from typing import Annotated, Any, Final, Literal, NewType, get_args, get_origin

import msgspec

from rpcfw._core.codec import encode_json
from rpcfw._core.codec.common.core_schemas import serializing_type
from rpcfw._core.codec.pydantic_types import is_foreign, serializers_of
from rpcfw._core.codec.structure import LISTS, bare, is_union, shape_of
from rpcfw._core.custom_types import MessageType, custom_of
from rpcfw._core.hints import MAPS, QUALIFIERS, SETS, aliased, is_alias
from rpcfw._core.hints.shape import REQUIRED, UNKNOWN, sort_of
from rpcfw._core.interface.constraints import constraints_in
from rpcfw._protocols.http.schemas.proto_schema import message_schema

Json = dict[str, Any]
Mode = Literal["validation", "serialization"]
"""Whether a schema describes a request or a response."""

_NUMBER: Final = r"^[+-]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][+-]?[0-9]{1,9})?$"
_TIME: Final = r"^([01][0-9]|2[0-3])(:[0-5][0-9]){2}(\.[0-9]+)?(Z|[+-]([01][0-9]|2[0-3]):[0-5][0-9])?$"
_DURATION: Final = r"^-?P(#D|(#D)?T(#H(#M)?(#(\.#)?S)?|#M(#(\.#)?S)?|#(\.#)?S))$"
"""Each ``#`` matches digits. The "duration" format is not used, because it allows months and forbids fractions."""
_SCALARS: Final[dict[Any, Json]] = {
    type(None): {"type": "null"},
    bool: {"type": "boolean"},
    int: {"type": "integer", "format": "int64"},
    float: {"type": "number"},
    str: {"type": "string"},
    **{
        binary: {"type": "string", "format": "byte", "contentEncoding": "base64"}
        for binary in (bytes, bytearray, memoryview)
    },
    datetime.datetime: {"type": "string", "format": "date-time"},
    datetime.date: {"type": "string", "format": "date"},
    datetime.time: {"type": "string", "pattern": _TIME, "examples": ["12:00:00"]},  # "time" requires a zone
    decimal.Decimal: {"type": "string", "pattern": _NUMBER, "examples": ["1.50"]},
    uuid.UUID: {"type": "string", "format": "uuid"},
}
_BOUNDS: Final = {
    "gt": "exclusiveMinimum",
    "ge": "minimum",
    "lt": "exclusiveMaximum",
    "le": "maximum",
    "multiple_of": "multipleOf",
}
_KEYWORDS: Final = {
    "integer": _BOUNDS,
    "number": _BOUNDS,
    "string": {"min_length": "minLength", "max_length": "maxLength", "pattern": "pattern"},
    "array": {"min_length": "minItems", "max_length": "maxItems"},
    "object": {"min_length": "minProperties", "max_length": "maxProperties"},
}
"""The keyword for each constraint, by JSON type."""
_PENDING: Final = re.compile(r'"(#/pending/[^"]+)"')
"""Matches a reference to a definition that does not have its final name yet."""


@dataclasses.dataclass(slots=True)
class _Definition:
    name: str
    mode: Mode
    schema: Json


class Schemas:
    """Builds the schemas of one OpenAPI document. Their references are valid only after `resolve`.

    Args:
        guesses_serializers: Whether a serializer without a return annotation is assumed to keep the type of its value.
    """

    def __init__(self, *, guesses_serializers: bool = True) -> None:
        self._guesses = guesses_serializers
        self._definitions: dict[str, _Definition] = {}
        self._references: dict[tuple[Any, ...], str] = {}
        self._numbers = itertools.count()

    def of(self, declared: Any, mode: Mode) -> Json:
        """Return the schema of a type."""
        origin, arguments = get_origin(declared), get_args(declared)
        target = origin or declared
        if origin is Final or origin in QUALIFIERS:
            return self.of(arguments[0], mode)
        if is_foreign(declared) or sort_of(declared) == "model":
            return self._from_pydantic(declared, mode)
        if origin is Annotated and mode == "serialization" and serializers_of(declared):
            return self._from_pydantic(serializing_type(declared, is_json=True), mode)
        if origin is Annotated:
            schema = self.of(arguments[0], mode)
            for note in arguments[1:]:
                name = getattr(note, "discriminator", None)
                schema = self._discriminated(schema, getattr(name, "discriminator", name))
            return _annotated(schema, arguments[1:])
        if custom := custom_of(declared):
            if isinstance(custom, MessageType):
                return message_schema(custom.descriptor, self.define_proto)
            return self.of(custom.json_type or Any, mode)
        if isinstance(declared, NewType):
            return self.of(declared.__supertype__, mode)
        if is_alias(declared):
            return self.define(declared, mode, lambda: self.of(aliased(declared), mode))
        if is_union(declared):
            schema = any_of(self.of(member, mode) for member in arguments if member is not msgspec.UnsetType)
            tag = getattr(getattr(arguments[0], "__struct_config__", None), "tag_field", None)
            return self._discriminated(schema, tag)
        if origin is Literal:
            return _choice(arguments)
        if sort_of(target):
            return self.define(declared, mode, lambda: _titled(target, self._record(declared, mode)))
        if isinstance(target, enum.EnumType):
            values = {"type": "integer"} if issubclass(target, enum.Flag) else _choice(list(declared))
            return self.define(declared, mode, lambda: _titled(target, values))
        if target in (tuple, *LISTS, *MAPS):
            return self._collection(declared, mode)
        if declared is datetime.timedelta:
            digits = "[0-9]{1,8}" if mode == "validation" else "[0-9]+"
            return {"type": "string", "pattern": _DURATION.replace("#", digits), "examples": ["PT90S"]}
        if declared is decimal.Decimal and mode == "validation":
            return any_of([_SCALARS[declared], _SCALARS[float]])
        return dict(_SCALARS.get(bare(declared), {}))

    def field(self, declared: Any, default: Any, mode: Mode) -> Json:
        """Return the schema of a field or parameter. In a request, it includes the default if that is a scalar."""
        schema = self.of(declared, mode)
        is_shown = isinstance(default, str | int | float | enum.Enum) and default not in (REQUIRED, UNKNOWN)
        if mode == "validation" and is_shown and default is not msgspec.UNSET:
            value = json.loads(encode_json(default))
            return schema if value is None else {**schema, "default": value}  # infinity is encoded as null
        return schema

    def define(self, declared: Any, mode: Mode, build: Callable[[], Json]) -> Json:
        """Return a reference to the definition of a type, and call `build` to create it if it does not exist."""
        key = (get_origin(declared) or declared, repr(declared), mode)
        if key not in self._references:
            reference = self._references[key] = f"#/pending/{len(self._references)}"
            definition = self._definitions[reference] = _Definition(_name_of(declared), mode, {})
            definition.schema = build()
        return {"$ref": self._references[key]}

    def define_proto(self, descriptor: Any, build: Callable[[], Json]) -> Json:
        """Return a reference to the definition of a protobuf message or enum. See `proto_schema`."""
        return self.define(descriptor, "serialization", build)

    def resolve(self, document: Json, prefix: str = "#/components/schemas/") -> tuple[Json, Json]:
        """Name the definitions. Return a copy of `document` with valid references, and the definitions by name.

        Equal definitions are merged. If a class differs between requests and responses, its names end in ``-Input``
        and ``-Output``, as in FastAPI. Other conflicting names are numbered.
        """
        names: dict[str, str] = {}
        members: dict[str, list[list[str]]] = {}
        for group in self._equal_definitions():
            members.setdefault(self._definitions[group[0]].name, []).append(group)
        taken, chosen = set[str](), dict[str, Json]()
        for name, groups in members.items():
            modes = [{self._definitions[reference].mode for reference in group} for group in groups]
            for group, used in zip(groups, modes, strict=True):
                is_split = len(used) == 1 and {"validation", "serialization"} - used in modes
                suffix = ("-Input" if "validation" in used else "-Output") if is_split else ""
                unique = unique_name(name + suffix, taken)
                chosen[unique] = self._definitions[group[0]].schema
                names |= dict.fromkeys(group, prefix + unique)
        titles = collections.Counter(schema.get("title", name) for name, schema in chosen.items())
        for name, schema in chosen.items():  # generators name their classes by title
            if titles[schema.get("title")] > 1:
                chosen[name] = {**schema, "title": name}
        resolved, definitions = json.loads(_renamed([document, dict(sorted(chosen.items()))], names))
        return resolved, definitions

    def _equal_definitions(self) -> list[list[str]]:
        """Group the references to equal definitions. Groups are split until no group refers to different groups."""
        labels = {reference: definition.name for reference, definition in self._definitions.items()}
        while True:
            groups: dict[tuple[str, str], list[str]] = {}
            for reference, definition in self._definitions.items():
                text = _renamed(dict(sorted(definition.schema.items())), labels)
                groups.setdefault((labels[reference], text), []).append(reference)
            if len(groups) == len(set(labels.values())):
                return list(groups.values())
            labels = {reference: group[0] for group in groups.values() for reference in group}

    def _from_pydantic(self, declared: Any, mode: Mode) -> Json:
        from rpcfw._protocols.http.schemas.pydantic_schema import pydantic_schema

        prefix = f"#/pending/pydantic{next(self._numbers)}/"
        schema = pydantic_schema(declared, mode, prefix, lambda custom: self.of(custom, mode), self._guesses)
        for name, definition in schema.pop("$defs", {}).items():
            self._definitions[prefix + name] = _Definition(name, mode, definition)
        return schema

    def _discriminated(self, union: Json, field: object) -> Json:
        """Add a discriminator to a union, if a field has distinct strings in its members."""
        members = [each for each in union.get("anyOf", ()) if each != _SCALARS[type(None)]]
        if not isinstance(field, str) or len(members) < 2 or not all("$ref" in each for each in members):
            return union
        found = {
            each["$ref"]: self._definitions[each["$ref"]].schema.get("properties", {}) for each in members
        }
        for name in (field, *found[members[0]["$ref"]]):  # the field may have an alias
            tags = [
                (tag, reference)
                for reference, properties in found.items()
                for tag in properties.get(name, {}).get("enum") or [properties.get(name, {}).get("const")]
            ]
            if all(isinstance(tag, str) for tag, _ in tags) and len(dict(tags)) == len(tags):
                tagged = {"oneOf": members, "discriminator": {"propertyName": name, "mapping": dict(tags)}}
                return any_of([tagged, *(each for each in union["anyOf"] if each not in members)])
        return union

    def _collection(self, declared: Any, mode: Mode) -> Json:
        target, arguments = get_origin(declared) or declared, get_args(declared)
        if target in MAPS:
            key, value = arguments or (str, Any)
            schema = {"type": "object", "additionalProperties": self.of(value, mode) or True}
            names = self._key(key)
            return schema if names in ({}, _SCALARS[str]) else {**schema, "propertyNames": names}
        if target is tuple and hasattr(declared, "__args__") and Ellipsis not in arguments:
            return _array([self.of(item, mode) for item in arguments], len(arguments), is_closed=True)
        schema = {"type": "array", "items": self.of(arguments[0] if arguments else Any, mode)}
        return {**schema, "uniqueItems": True} if target in SETS and mode == "serialization" else schema

    def _key(self, declared: Any) -> Json:
        """Return the schema of a dict key, which is always a string in JSON."""
        target = bare(declared)
        if target is bool:
            return {"enum": ["true", "false"]}
        if target in (int, float):
            return {"pattern": r"^(0|[1-9][0-9]{0,18}|-[1-9][0-9]{0,18})$" if target is int else _NUMBER}
        choices = list(target) if isinstance(target, enum.EnumType) else get_args(target)
        if isinstance(target, enum.EnumType) or get_origin(target) is Literal:
            return {"enum": [str(value) for value in _choice(choices)["enum"]]}
        return self.of(declared, "serialization")

    def _record(self, declared: Any, mode: Mode) -> Json:
        shape = shape_of(declared)
        properties: Json = {shape.tag[0]: _choice([shape.tag[1]])} if shape.tag else {}
        required = list(properties)
        for field in shape.fields:
            properties[field.name] = self.field(
                field.type, REQUIRED if field.factory else field.default, mode
            )
            if field.default is REQUIRED or (mode == "serialization" and not field.may_be_absent):
                required.append(field.name)
        if shape.layout == "array":
            return _array(list(properties.values()), len(required), is_closed=shape.closed)
        return object_of(properties, required) | ({"additionalProperties": False} if shape.closed else {})


def object_of(properties: Json, required: Iterable[str] | None = None) -> Json:
    """Return the schema of an object. By default, all of its properties are required."""
    names = list(properties if required is None else required)
    return {"type": "object", "properties": properties} | ({"required": names} if names else {})


def any_of(schemas: Iterable[Json]) -> Json:
    """Return a schema that accepts the values of all the given schemas."""
    members = [
        part for schema in schemas for part in (schema["anyOf"] if [*schema] == ["anyOf"] else [schema])
    ]
    return dict(members[0]) if len(members) == 1 else {"anyOf": members}


def unique_name(name: str, taken: set[str]) -> str:
    """Return a name that is not in `taken`, by appending a number if necessary, and add it to `taken`."""
    unique, number = name, 1
    while unique in taken:
        number += 1
        unique = f"{name}_{number}"
    taken.add(unique)
    return unique


def description_of(cls: type) -> Json:
    """Return a ``description`` with the docstring of a class, unless Python generated that docstring."""
    text = inspect.cleandoc(vars(cls).get("__doc__") or "")
    return {"description": text} if text and not text.startswith(f"{cls.__name__}(") else {}


def _titled(cls: type, schema: Json) -> Json:
    return {"title": cls.__name__, **description_of(cls), **schema}


def _array(items: list[Json], required: int, *, is_closed: bool) -> Json:
    schema = {"type": "array", "minItems": required} | ({"prefixItems": items} if items else {})
    return {**schema, "maxItems": len(items)} if is_closed else schema


def _choice(choices: Sequence[Any]) -> Json:
    values = json.loads(encode_json(choices))
    kinds = {_SCALARS[type(value)]["type"] for value in values if type(value) in _SCALARS}
    return {"enum": values} | ({"type": kinds.pop()} if len(kinds) == 1 else {})


def _annotated(schema: Json, metadata: Sequence[Any]) -> Json:
    """Return a schema with the constraints and documentation from the metadata of an `Annotated` type."""
    schema = _constrained(schema, constraints_in(metadata))
    for note in metadata:
        for keyword, kind in (("title", str), ("description", str), ("examples", list)):
            if isinstance(value := getattr(note, keyword, None), kind):
                schema[keyword] = json.loads(encode_json(value))
    return schema


def _constrained(schema: Json, constraints: Json) -> Json:
    if "anyOf" in schema:
        return {**schema, "anyOf": [_constrained(member, constraints) for member in schema["anyOf"]]}
    schema, keywords = dict(schema), _KEYWORDS.get(schema.get("type", ""), {})
    if constraints.get("tz") is False:
        schema.pop("format", None)
    for name, value in constraints.items():
        if name in keywords and (name == "pattern" or isinstance(value, int | float)):
            schema[keywords[name]] = (value + 2) // 3 * 4 if "contentEncoding" in schema else value
    return schema


def _name_of(declared: Any) -> str:
    """Return a valid component name for a type, such as ``Page_Order`` for ``Page[Order]``."""
    own = getattr(get_origin(declared) or declared, "__name__", None) or getattr(
        declared, "full_name", "Value"
    )
    return "_".join([re.sub(r"[^A-Za-z0-9_.-]", "_", own), *map(_name_of, get_args(declared))])


def _renamed(value: Any, names: dict[str, str]) -> str:
    return _PENDING.sub(lambda found: f'"{names.get(found[1], found[1])}"', json.dumps(value))
