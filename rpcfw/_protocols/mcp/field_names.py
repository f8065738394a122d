"""Finds unknown fields inside the arguments of a tool.

The decoders drop such fields, so that old servers accept new clients. But an agent that misspells an optional field
would never learn that its value was lost.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from rpcfw._core.codec import MessageError
from rpcfw._core.codec.limits.json import check_json
from rpcfw._core.custom_types import MessageType
from rpcfw._core.custom_types.messages import JSON_TYPES, all_fields, json_name
from rpcfw._core.interface import Parameter
from rpcfw._core.tree import (
    Choice,
    Custom,
    Entries,
    Items,
    Node,
    Positions,
    PydanticClass,
    Reach,
    Record,
    Scalar,
    TypedField,
    Union,
    node_of,
)
from rpcfw._core.tree.classes import config_of, decorators_of, reads_input
from rpcfw._core.tree.traits import has_note, takes_input
from rpcfw._protocols.mcp.messages import quoted

_Type = Hashable
"""A `Node`, the descriptor of a protobuf message, or `_UNCHECKED`."""
_UNCHECKED: Final = object()
_parse: Final = msgspec.json.Decoder(float_hook=float).decode  # a Decimal can exceed the range of a float


@dataclasses.dataclass(frozen=True, slots=True)
class _Contents:
    """The types inside a JSON value: those of an object's `fields` and its `other` keys, or of an array's `items`."""

    fields: Mapping[str, _Type] = dataclasses.field(default_factory=dict)
    other: _Type | None = None
    items: Sequence[_Type] = ()


_ANY_CONTENTS: Final = _Contents(other=_UNCHECKED, items=[_UNCHECKED])


class _UnknownFieldError(Exception):
    path = ""


class FieldNames:
    """Checks the field names in the arguments of one tool."""

    def __init__(self, parameters: Sequence[Parameter]) -> None:
        nodes = {each.name: node_of(each.type) for each in parameters}
        self._checkers = {
            name: _Checker([node], {}) for name, node in nodes.items() if node.holds(_has_fields)
        }

    def check(self, data: bytes) -> None:
        """Raise MessageError if arguments that the decoder has accepted contain an unknown field."""
        if not self._checkers:
            return
        check_json(data)  # unlike the decoder, this creates objects for unknown fields
        try:
            arguments = _parse(data)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise MessageError(f"invalid JSON ({error!s:.200})") from None
        for name, checker in self._checkers.items():
            try:
                checker.check(arguments.get(name))
            except _UnknownFieldError as error:
                raise MessageError(f"{name}{error.path}: {error}") from None


class _Checker:
    """Checks a value that has one of several types. It accepts the fields of all, so it visits each value once.

    Args:
        types: The possible types.
        cache: The checkers of the same parameter, which recursive types reuse.
    """

    def __init__(self, types: Iterable[_Type], cache: dict[frozenset[_Type], _Checker]) -> None:
        self._contents = [contents for each in types for contents in _contents_of(each)]
        self._is_unchecked = _ANY_CONTENTS in self._contents
        self._cache = cache

    def check(self, value: object) -> None:
        if self._is_unchecked:
            return
        if isinstance(value, dict):
            for name, part in value.items():
                checker = self._fields.get(name, self._other)
                if checker is None:
                    expected = ", ".join(self._fields) or "none"
                    raise _UnknownFieldError(f"unknown field {quoted(name)}; the fields are: {expected}")
                if type(part) in (dict, list):
                    checker._check_at(name, part)
        elif isinstance(value, list) and self._items:
            for index, item in enumerate(value):
                if type(item) in (dict, list):
                    self._items._check_at(index, item)

    def _check_at(self, key: str | int, value: object) -> None:
        try:
            self.check(value)
        except _UnknownFieldError as error:
            step = f"[{key}]" if isinstance(key, int) else f".{key:.100}"
            error.path = step + error.path
            raise

    @functools.cached_property
    def _fields(self) -> dict[str, _Checker | None]:
        names = [name for each in self._contents for name in each.fields]
        return {
            name: self._of(each.fields.get(name, each.other) for each in self._contents) for name in names
        }

    @functools.cached_property
    def _other(self) -> _Checker | None:
        return self._of(each.other for each in self._contents)

    @functools.cached_property
    def _items(self) -> _Checker | None:
        return self._of(item for each in self._contents for item in each.items)

    def _of(self, types: Iterable[_Type | None]) -> _Checker | None:
        possible = [each for each in types if each is not None]
        if not possible:
            return None
        key = frozenset(possible)
        if key not in self._cache:
            self._cache[key] = _Checker(dict.fromkeys(possible), self._cache)
        return self._cache[key]


def _has_fields(node: Node) -> bool:
    return isinstance(node, Record) or (isinstance(node, Custom) and isinstance(node.conversion, MessageType))


def _contents_of(declared: _Type) -> Iterator[_Contents]:
    """Yield the contents of each array or object that a type accepts."""
    if declared is _UNCHECKED:
        yield _ANY_CONTENTS
    elif isinstance(declared, Node):
        yield from _node_contents(declared)
    else:
        yield _message_contents(declared)


def _node_contents(node: Node) -> Iterator[_Contents]:
    match node:
        case Node() if _reads_raw_input(node):
            yield _ANY_CONTENTS
        case Union():
            for member in node.members:
                yield from _node_contents(member)
        case Record() if node.shape.is_wrapper:
            yield from _contents_of(_field_type(node, node.fields[0]))
        case Record():
            yield _record_contents(node)
        case Items() | Positions():
            yield _Contents(items=node.children)
        case Entries():
            yield _Contents(other=node.value)
        case Custom(conversion=MessageType() as message):
            yield _message_contents(message.descriptor)
        case Node() if not isinstance(node, Scalar | Choice):
            yield _ANY_CONTENTS


def _reads_raw_input(node: Node) -> bool:
    """Return whether a program's own code receives the JSON of a type, and so may read any name."""
    if takes_input(node) or has_note(node, "SkipValidation"):
        return True
    if isinstance(node, PydanticClass):
        return reads_input(node.cls) or getattr(node.cls, "__pydantic_custom_init__", False)
    return isinstance(node, Record) and bool(config_of(node.cls).get("alias_generator"))


def _record_contents(record: Record) -> _Contents:
    fields: dict[str, _Type] = {}
    if tag := record.shape.tag:
        fields[tag[0]] = _UNCHECKED
    for field in record.fields:
        for name, *inner_keys in _input_paths(record, field):
            declared = _UNCHECKED if inner_keys else _field_type(record, field)
            if fields.setdefault(name, declared) is not declared:  # two fields read the same key
                fields[name] = _UNCHECKED
    if isinstance(record, PydanticClass):  # an agent may send back a result, including its computed fields
        for name, computed in decorators_of(record.cls).computed_fields.items():
            fields.setdefault(computed.info.alias or name, _UNCHECKED)
    other = _UNCHECKED if _accepts_extra(record) else None
    items = record.children if record.shape.layout == "array" else ()
    return _Contents(fields, other, items)


def _accepts_extra(record: Record) -> bool:
    return config_of(record.cls).get("extra") in ("allow", "ignore")


def _input_paths(record: Record, field: TypedField) -> Iterator[list[str]]:
    """Yield each path of keys from which a field is read. Only pydantic's `AliasPath` has more than one key."""
    if isinstance(record, PydanticClass):
        infos = [record.cls.__pydantic_fields__[field.name]]
        config = config_of(record.cls)
        accepts_name = config.get("validate_by_name", config.get("populate_by_name"))
    else:  # its aliases only apply inside a pydantic class
        infos = [*field.node.notes, field.default]
        accepts_name = True
    aliases = [alias for info in infos if (alias := getattr(info, "validation_alias", None))]
    for alias in aliases:
        for choice in getattr(alias, "choices", [alias]):
            yield getattr(choice, "path", [choice])
    if accepts_name or not aliases:
        yield [field.name]


def _field_type(record: Record, field: TypedField) -> _Type:
    if isinstance(record, PydanticClass) and reads_input(record.cls, field.name):
        return _UNCHECKED
    changes_names = _accepts_extra(record) or config_of(record.cls).get("alias_generator")
    if changes_names and field.node.holds(_inherits_config, Reach.OUTSIDE_CLASSES):
        return _UNCHECKED
    return field.node


def _inherits_config(node: Node) -> bool:
    return isinstance(node, Record) and not isinstance(node, PydanticClass)


def _message_contents(descriptor: Any) -> _Contents:
    """Return the contents of a protobuf message, or of a repeated field or a map with that message type."""
    if descriptor.full_name in JSON_TYPES:
        return _ANY_CONTENTS
    fields: dict[str, _Type] = {}
    for field in all_fields(descriptor):
        fields[json_name(field)] = fields[field.name] = field.message_type or _UNCHECKED
    if descriptor.GetOptions().map_entry:
        return _Contents(other=fields["value"])
    return _Contents(fields, items=[descriptor])
