"""Describes Python types as JSON Schema (draft 2020-12), in the form that the JSON codec reads and writes.

Pydantic describes its own models and types. It is imported only if a declared type needs it.

The name of a definition depends on which others exist, so references are placeholders of the form ``#/pending/...``
until `Schemas.resolve` replaces them.
"""

import collections
import dataclasses
import datetime
import decimal
import enum
import inspect
import itertools
import json
import re
import typing
import uuid
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, Literal

import msgspec

from rpcfw._core.codec import encode_json
from rpcfw._core.codec.common.core_schemas import serializing_type
from rpcfw._core.custom_types import MessageType
from rpcfw._core.hints import Subscript, subscript_of
from rpcfw._core.hints.shape import REQUIRED, UNKNOWN
from rpcfw._core.interface.constraints import constraints_in
from rpcfw._core.tree import (
    Choice,
    Custom,
    Entries,
    Items,
    Node,
    Positions,
    PydanticClass,
    Record,
    Scalar,
    Union,
    node_of,
)
from rpcfw._core.tree.traits import is_foreign, serializers_of
from rpcfw._core.tree.unions import is_untagged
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
        self._guesses_serializers = guesses_serializers
        self._definitions: dict[str, _Definition] = {}
        self._references: dict[tuple[Any, ...], str] = {}
        self._numbers = itertools.count()

    def of(self, declared: Any, mode: Mode) -> Json:
        """Return the schema of a type."""
        return self._of(node_of(declared), mode)

    def _of(self, node: Node, mode: Mode) -> Json:
        if is_foreign(node):
            return self._from_pydantic(node, mode)
        match node:
            case Node(wrapped=Node() as wrapped) if node.outer_notes:
                return self._annotated(node, wrapped, mode)
            case Custom(conversion=MessageType() as message):
                return message_schema(message.descriptor, self.define_proto)
            case Custom():
                return self.of(node.conversion.json_type or Any, mode)
            case Node(wrapped=Node() as wrapped) if node.is_alias:
                return self.define(node.declared, mode, lambda: self._of(wrapped, mode))
            case Node(wrapped=Node() as wrapped):
                return self._of(wrapped, mode)
        return self._unwrapped(node, mode)

    def _unwrapped(self, node: Node, mode: Mode) -> Json:
        match node:
            case PydanticClass():
                return self._from_pydantic(node, mode)
            case Record():
                return self.define(node.inner, mode, lambda: _titled(node.cls, self._record(node, mode)))
            case Union():
                return self._union(node, mode)
            case Choice(is_literal=True):
                return _choice(node.values)
            case Choice():
                values = {"type": "integer"} if issubclass(node.cls, enum.Flag) else _choice(node.values)
                return self.define(node.inner, mode, lambda: _titled(node.cls, values))
            # A bare `typing.Tuple` has no arguments, like `tuple[()]`, but allows any length.
            case Positions() | Items(is_empty_tuple=True) if node.inner is not typing.Tuple:  # noqa: UP006
                items = [self.of(item, mode) for item in node.arguments]
                return _array(items, len(items), is_closed=True)
            case Items():
                return self._items(node, mode)
            case Entries():
                return self._entries(node, mode)
            case Scalar():
                return _scalar(node, mode)
        return {}

    def field(self, declared: Any, default: Any, mode: Mode) -> Json:
        """Return the schema of a field or parameter. In a request, it includes the default if that is a scalar."""
        schema = self.of(declared, mode)
        # The sentinels `REQUIRED` and `UNKNOWN` are not real defaults, and neither is `UNSET`.
        is_shown = isinstance(default, str | int | float | enum.Enum) and default not in (REQUIRED, UNKNOWN)
        if mode == "validation" and is_shown and default is not msgspec.UNSET:
            value = json.loads(encode_json(default))
            return schema if value is None else {**schema, "default": value}  # infinity is encoded as null
        return schema

    def define(self, declared: Any, mode: Mode, build: Callable[[], Json]) -> Json:
        """Return a reference to the definition of a type, and call `build` to create it if it does not exist."""
        # For `Page[Order]`, the head is the class `Page`, which distinguishes it from other classes of that name. The
        # `repr` distinguishes the type arguments, even if they are unhashable, as in `Page[Annotated[int, []]]`.
        key = (_parts_of(declared).head, repr(declared), mode)
        if key not in self._references:
            reference = self._references[key] = f"#/pending/{len(self._references)}"
            # Register the definition before building it, so that a recursive type finds its own reference.
            definition = self._definitions[reference] = _Definition(_name_of(declared), mode, {})
            definition.schema = build()
        return {"$ref": self._references[key]}

    def add(self, name: str, mode: Mode, schema: Json) -> Json:
        """Define a schema that belongs to no type, and return a reference to it."""
        reference = f"#/pending/added{next(self._numbers)}"
        self._definitions[reference] = _Definition(_component_name(name), mode, {"title": name, **schema})
        return {"$ref": reference}

    def define_proto(self, descriptor: Any, build: Callable[[], Json]) -> Json:
        """Return a reference to the definition of a protobuf message or enum. See `proto_schema`."""
        # A message has the same schema in requests and responses, so one mode is used for both.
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
        taken = set[str]()
        chosen = dict[str, Json]()
        for name, groups in members.items():
            modes = [{self._definitions[reference].mode for reference in group} for group in groups]
            for group, used in zip(groups, modes, strict=True):
                # A suffix is needed if this definition is only used in one mode, and another one only in the other.
                other_mode = {"validation", "serialization"} - used
                is_split = len(used) == 1 and other_mode in modes
                suffix = ("-Input" if "validation" in used else "-Output") if is_split else ""
                unique = unique_name(name + suffix, taken)
                chosen[unique] = self._definitions[group[0]].schema
                names |= dict.fromkeys(group, prefix + unique)
        titles = collections.Counter(schema.get("title", name) for name, schema in chosen.items())
        # Client generators name their classes by title, so replace duplicate titles with the unique names.
        for name, schema in chosen.items():
            if titles[schema.get("title")] > 1:
                chosen[name] = {**schema, "title": name}
        resolved, definitions = json.loads(_renamed([document, dict(sorted(chosen.items()))], names))
        return resolved, definitions

    def _equal_definitions(self) -> list[list[str]]:
        """Group the references to equal definitions.

        Definitions can be recursive, so they cannot be compared directly. This starts with one group for each name,
        and splits the groups whose members differ once each reference is replaced by its group, until nothing
        changes.
        """
        labels = {reference: definition.name for reference, definition in self._definitions.items()}
        while True:
            groups: dict[tuple[str, str], list[str]] = {}
            for reference, definition in self._definitions.items():
                text = _renamed(dict(sorted(definition.schema.items())), labels)
                groups.setdefault((labels[reference], text), []).append(reference)
            if len(groups) == len(set(labels.values())):
                return list(groups.values())
            labels = {reference: group[0] for group in groups.values() for reference in group}

    def _from_pydantic(self, node: Node, mode: Mode) -> Json:
        from rpcfw._protocols.http.schemas.pydantic_schema import pydantic_schema

        prefix = f"#/pending/pydantic{next(self._numbers)}/"
        schema = pydantic_schema(
            node, mode, prefix, lambda custom: self.of(custom, mode), self._guesses_serializers
        )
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
        # `field` is a Python name, but properties are listed by alias. So if `field` does not work, try each property
        # of the first member, and take the first whose values are distinct strings in all members.
        for name in (field, *found[members[0]["$ref"]]):
            tags = [
                (tag, reference)
                for reference, properties in found.items()
                for tag in properties.get(name, {}).get("enum") or [properties.get(name, {}).get("const")]
            ]
            if all(isinstance(tag, str) for tag, _ in tags) and len(dict(tags)) == len(tags):
                tagged = {"oneOf": members, "discriminator": {"propertyName": name, "mapping": dict(tags)}}
                return any_of([tagged, *(each for each in union["anyOf"] if each not in members)])
        return union

    def _annotated(self, node: Node, wrapped: Node, mode: Mode) -> Json:
        if mode == "serialization" and serializers_of(node):
            return self._from_pydantic(serializing_type(node, is_json=True), mode)
        schema = self._of(wrapped, mode)
        for note in node.outer_notes:
            # pydantic's `Field` holds either a field name, or a `Discriminator` object that holds the name.
            name = getattr(note, "discriminator", None)
            schema = self._discriminated(schema, getattr(name, "discriminator", name))
        return _with_metadata(schema, node.outer_notes)

    def _union(self, node: Union, mode: Mode) -> Json:
        if is_untagged(node):  # pydantic reads and writes its JSON
            return self._from_pydantic(node, mode)
        schema = any_of(
            self._of(child, mode) for child in node.children if child.cls is not msgspec.UnsetType
        )
        config = getattr(node.children[0].declared, "__struct_config__", None)
        return self._discriminated(schema, config.tag_field if config else None)

    def _items(self, node: Items, mode: Mode) -> Json:
        schema: Json = {"type": "array", "items": self._of(node.item, mode)}
        if node.container in (set, frozenset) and mode == "serialization":
            schema["uniqueItems"] = True
        return schema

    def _entries(self, node: Entries, mode: Mode) -> Json:
        schema = {"type": "object", "additionalProperties": self._of(node.value, mode) or True}
        names = self._key(node.key)
        return schema if names in ({}, _SCALARS[str]) else {**schema, "propertyNames": names}

    def _key(self, node: Node) -> Json:
        """Return the schema of a dict key, which is always a string in JSON."""
        match node:
            case Scalar(kind="bool"):
                return {"enum": ["true", "false"]}
            case Scalar(kind="int"):
                return {"pattern": r"^(0|[1-9][0-9]{0,18}|-[1-9][0-9]{0,18})$"}
            case Scalar(kind="float"):
                return {"pattern": _NUMBER}
            case Choice():
                return {"enum": [str(value) for value in node.values]}
        # The schema for requests could allow more than strings, as it allows a number for a Decimal.
        return self._of(node, "serialization")

    def _record(self, node: Record, mode: Mode) -> Json:
        shape = node.shape
        properties: Json = {shape.tag[0]: _choice([shape.tag[1]])} if shape.tag else {}
        required = list(properties)
        for field in shape.fields:
            if field.is_excluded and mode == "serialization":
                continue
            # Passing `REQUIRED` only omits a factory's default from the schema. The field stays optional.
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
    unique = name
    number = 1
    while unique in taken:
        number += 1
        unique = f"{name}_{number}"
    taken.add(unique)
    return unique


def description_of(cls: type) -> Json:
    """Return a ``description`` with the docstring of a class, unless Python generated that docstring."""
    text = inspect.cleandoc(cls.__doc__ or "")
    return {"description": text} if text and not text.startswith(f"{cls.__name__}(") else {}


def _titled(cls: type, schema: Json) -> Json:
    return {"title": cls.__name__, **description_of(cls), **schema}


def _scalar(node: Scalar, mode: Mode) -> Json:
    if node.kind == "timedelta":
        # A request that matches the pattern must fit in a timedelta, which holds up to 999,999,999 days. With nine
        # digits each, the days and hours together could exceed that. A response can have any timedelta.
        digits = "[0-9]{1,8}" if mode == "validation" else "[0-9]+"
        return {"type": "string", "pattern": _DURATION.replace("#", digits), "examples": ["PT90S"]}
    if node.kind == "decimal" and mode == "validation":
        return any_of([_SCALARS[node.cls], _SCALARS[float]])
    return dict(_SCALARS[node.cls])


def _array(items: list[Json], required: int, *, is_closed: bool) -> Json:
    schema = {"type": "array", "minItems": required} | ({"prefixItems": items} if items else {})
    return {**schema, "maxItems": len(items)} if is_closed else schema


def _choice(choices: Sequence[Any]) -> Json:
    values = json.loads(encode_json(choices))
    kinds = {_SCALARS[type(value)]["type"] for value in values if type(value) in _SCALARS}
    return {"enum": values} | ({"type": kinds.pop()} if len(kinds) == 1 else {})


def _with_metadata(schema: Json, metadata: Sequence[object]) -> Json:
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
    # The format "date-time" requires a time zone.
    if constraints.get("tz") is False:
        schema.pop("format", None)
    for name, value in constraints.items():
        if name in keywords and (name == "pattern" or isinstance(value, int | float)):
            # The length of bytes is converted to that of their base64 text.
            schema[keywords[name]] = (value + 2) // 3 * 4 if "contentEncoding" in schema else value
    return schema


def _name_of(declared: object) -> str:
    """Return a valid component name for a type, such as ``Page_Order`` for ``Page[Order]``."""
    head, arguments = _parts_of(declared)
    own = getattr(head, "__name__", None) or getattr(declared, "full_name", "Value")
    return "_".join([_component_name(str(own)), *map(_name_of, arguments)])


def _component_name(text: str) -> str:
    return re.sub(r"[^A-Za-z0-9_.-]", "_", text)


def _parts_of(declared: object) -> Subscript:
    return subscript_of(declared) or Subscript(declared, ())


def _renamed(value: Any, names: dict[str, str]) -> str:
    return _PENDING.sub(lambda found: f'"{names.get(found[1], found[1])}"', json.dumps(value))
