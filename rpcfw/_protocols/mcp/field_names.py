"""Finds unknown fields inside the arguments of a tool.

The decoders drop such fields, so that old servers accept new clients. But an agent that misspells an optional field
would never learn that its value was lost.
"""

import dataclasses
import functools
import gc
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, TypeGuard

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
    Model,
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
from rpcfw._core.tree.traits import has_input_validator_note, has_note
from rpcfw._protocols.mcp.messages import quoted


@dataclasses.dataclass(frozen=True, slots=True)
class _Message:
    """The type of a protobuf message, which has no `Node` if it is inside another message."""

    descriptor: Any


_Type = Node | _Message
_UNCHECKED: Final = node_of(Any)
# A Decimal argument can exceed the range of a float, as 1e999 does. msgspec rejects that number by default, but `float`
# returns infinity. The lost value does not matter, because only names are checked.
_parse: Final = msgspec.json.Decoder(float_hook=float).decode


@dataclasses.dataclass(frozen=True, slots=True)
class _Contents:
    """The types inside a JSON object or array.

    Attributes:
        fields: The type of each field of an object.
        other: The type of the values of all other keys, or None if there must be no other keys.
        items: The possible types of an array's items.
        tags: The allowed values of each field that can identify the class in a union.
    """

    fields: Mapping[str, _Type] = dataclasses.field(default_factory=dict)
    other: _Type | None = None
    items: Sequence[_Type] = ()
    tags: Mapping[str, Sequence[object]] = dataclasses.field(default_factory=dict)


_ANY_CONTENTS: Final = _Contents(other=_UNCHECKED, items=[_UNCHECKED])


class _UnknownFieldError(Exception):
    path = ""


class FieldNames:
    """Checks the field names in the arguments of one tool."""

    def __init__(self, parameters: Sequence[Parameter]) -> None:
        nodes = {each.name: node_of(each.type) for each in parameters}
        self._checkers = {
            name: _checker_of([node], {}) for name, node in nodes.items() if node.holds(_has_fields)
        }

    def check(self, data: bytes) -> None:
        """Raise MessageError if arguments that the decoder has accepted contain an unknown field."""
        if not self._checkers:
            return
        # The decoder skipped unknown fields, so their size has not been checked against the limits yet.
        check_json(data)
        was_enabled = gc.isenabled()
        gc.disable()  # the temporary copy has no cycles, and traversing it would take longer than parsing it
        try:
            problem = self._find_problem(data)
        finally:
            if was_enabled:
                gc.enable()
        if problem:
            raise MessageError(problem)

    def _find_problem(self, data: bytes) -> str | None:
        """Return an error message, if any. An exception would keep the parsed copy alive in its traceback."""
        try:
            arguments = _parse(data)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            return f"invalid JSON ({error!s:.200})"
        for name, checker in self._checkers.items():
            try:
                checker.check(arguments.get(name))
            except _UnknownFieldError as error:
                return f"{name}{error.path}: {error}"
        return None


class _Checker:
    """Checks a value that has one of several types. Unless a tag selects one, it accepts the fields of all.

    Args:
        contents: The contents of each possible type.
        cache: The checkers of the same parameter, which recursive types reuse.
    """

    def __init__(self, contents: Sequence[_Contents], cache: dict[frozenset[_Type], _Checker]) -> None:
        self._contents = contents
        self._cache = cache
        self._is_unchecked = _ANY_CONTENTS in contents
        self._accepts_other = any(each.other is not None for each in contents)
        self._tag_field = _tag_field_of(contents)

    def check(self, value: object) -> None:
        if self._is_unchecked:
            return
        if isinstance(value, dict):
            self._select_member(value)._check_object(value)
        elif isinstance(value, list):
            self._items._check_each(value)

    def _select_member(self, value: dict[str, object]) -> _Checker:
        if self._tag_field is not None:
            tag = value.get(self._tag_field)
            if isinstance(tag, str | int):
                return self._members.get(tag, self)
        return self

    def _check_object(self, value: dict[str, object]) -> None:
        for name, part in value.items():
            if name not in self._fields and not self._accepts_other:
                expected = ", ".join(self._fields) or "none"
                raise _UnknownFieldError(f"unknown field {quoted(name)}; the fields are: {expected}")
            if type(part) in (dict, list):
                self._fields.get(name, self._other)._check_at(name, part)

    def _check_each(self, items: list[object]) -> None:
        if self._is_unchecked:
            return
        is_flat_row = self._flat_fields.issuperset
        for index, item in enumerate(items):
            if type(item) is dict and is_flat_row(item):
                continue
            if type(item) in (dict, list):
                self._check_at(index, item)

    def _check_at(self, key: str | int, value: object) -> None:
        try:
            self.check(value)
        except _UnknownFieldError as error:
            step = f"[{key}]" if isinstance(key, int) else f".{key:.100}"
            error.path = step + error.path
            raise

    @functools.cached_property
    def _fields(self) -> dict[str, _Checker]:
        names = [name for each in self._contents for name in each.fields]
        return {name: self._field_checker(name) for name in names}

    def _field_checker(self, name: str) -> _Checker:
        types = [each.fields.get(name, each.other) for each in self._contents]
        return _checker_of(filter(None, types), self._cache)

    @functools.cached_property
    def _flat_fields(self) -> frozenset[str]:
        """The fields that are always accepted, and whose values need no check."""
        if self._tag_field is not None:
            return frozenset()
        return frozenset(name for name, checker in self._fields.items() if checker._is_unchecked)

    @functools.cached_property
    def _other(self) -> _Checker:
        return _checker_of([each.other for each in self._contents if each.other], self._cache)

    @functools.cached_property
    def _items(self) -> _Checker:
        return _checker_of([item for each in self._contents for item in each.items], self._cache)

    @functools.cached_property
    def _members(self) -> dict[object, _Checker]:
        """The checker for each value of the tag. A type without that tag always remains possible."""
        assert self._tag_field is not None
        untagged = [each for each in self._contents if self._tag_field not in each.tags]
        members = {}
        for member in self._contents:
            for tag in member.tags.get(self._tag_field, ()):
                members[tag] = _Checker([member, *untagged], self._cache)
        return members


def _checker_of(types: Iterable[_Type], cache: dict[frozenset[_Type], _Checker]) -> _Checker:
    """Return the checker for a value that has one of several types."""
    distinct = list(dict.fromkeys(types))
    if not any(isinstance(each, _Message) or each.holds(_has_fields) for each in distinct):
        distinct = [_UNCHECKED]
    key = frozenset(distinct)
    if key not in cache:
        contents = [part for each in distinct for part in _contents_of(each)]
        cache[key] = _Checker(contents, cache)
    return cache[key]


def _tag_field_of(contents: Sequence[_Contents]) -> str | None:
    """Return the first tag field that several classes have, each with different values."""
    for name in [name for each in contents for name in each.tags]:
        tagged = [each for each in contents if name in each.tags]
        values = [value for each in tagged for value in each.tags[name]]
        if len(tagged) > 1 and len(set(values)) == len(values):
            return name
    return None


def _has_fields(node: Node) -> bool:
    return isinstance(node, Record) or (isinstance(node, Custom) and isinstance(node.conversion, MessageType))


def _contents_of(declared: _Type) -> Iterator[_Contents]:
    """Yield the contents of each array or object that a type accepts."""
    if isinstance(declared, Node):
        yield from _node_contents(declared)
    else:
        yield _message_contents(declared.descriptor)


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
    if has_input_validator_note(node) or has_note(node, "SkipValidation"):
        return True
    if isinstance(node, PydanticClass):
        return reads_input(node.cls) or _has_own_init(node.cls)
    # For a standard class, `_input_paths` only finds explicit aliases, so generated ones would be reported as unknown.
    return isinstance(node, Record) and bool(config_of(node.cls).get("alias_generator"))


def _has_own_init(cls: type[object]) -> bool:
    """Return whether a model has an `__init__` other than that of pydantic or SQLModel."""
    if not getattr(cls, "__pydantic_custom_init__", False):
        return False
    init = getattr(cls.__init__, "_sa_original_init", cls.__init__)  # SQLAlchemy wraps that of a table
    return not init.__module__.startswith("sqlmodel.")


def _record_contents(record: Record) -> _Contents:
    fields = _input_fields(record)
    tags = {name: node.values for name, node in fields.items() if _is_tag(node)}
    if record.shape.tag:  # a Struct's tag is not one of its declared fields
        tag_field, tag = record.shape.tag
        fields[tag_field] = _UNCHECKED
        tags[tag_field] = (tag,)
    # SQLModel accepts relationships as input, although they are not pydantic fields.
    for name in getattr(record.cls, "__sqlmodel_relationships__", ()):
        fields[name] = _UNCHECKED
    if isinstance(record, PydanticClass):  # an agent may send back a result, including its computed fields
        for name, computed in decorators_of(record.cls).computed_fields.items():
            fields.setdefault(computed.info.alias or name, _UNCHECKED)
    other = _UNCHECKED if _accepts_extra(record) else None
    items = record.children if record.shape.layout == "array" else ()
    return _Contents(fields, other, items, tags)


def _input_fields(record: Record) -> dict[str, Node]:
    """Return the type of each key from which a class reads a field."""
    fields: dict[str, Node] = {}
    for field in record.fields:
        declared = _field_type(record, field)
        for name, *inner_keys in _input_paths(record, field):
            has_two_types = name in fields and fields[name] is not declared
            if inner_keys or has_two_types:
                fields[name] = _UNCHECKED
            else:
                fields[name] = declared
    return fields


def _is_tag(node: Node) -> TypeGuard[Choice]:
    return isinstance(node, Choice) and node.is_literal and not _reads_raw_input(node)


def _accepts_extra(record: Record) -> bool:
    """Return whether a class sets `extra` to permit unknown fields.

    pydantic also ignores them if `extra` is not set, but that silent loss is what this module reports.
    """
    return config_of(record.cls).get("extra") in ("allow", "ignore")


def _input_paths(record: Record, field: TypedField) -> Iterator[list[str]]:
    """Yield each path of keys from which a field is read. Only pydantic's `AliasPath` has more than one key."""
    if isinstance(record, PydanticClass):
        infos = [record.cls.__pydantic_fields__[field.name]]
        config = config_of(record.cls)
        accepts_name = config.get("validate_by_name", config.get("populate_by_name"))
        # A SQLModel table accepts both the alias and the name, regardless of its configuration.
        if isinstance(record, Model) and record.is_table:
            accepts_name = True
    else:
        # A standard class is read by alias inside a pydantic class, and by name elsewhere, so accept both.
        infos = [*field.node.notes, field.default]
        accepts_name = True
    aliases = [alias for info in infos if (alias := getattr(info, "validation_alias", None))]
    for alias in aliases:
        for choice in getattr(alias, "choices", [alias]):
            yield getattr(choice, "path", [choice])
    if accepts_name or not aliases:
        yield [field.name]


def _field_type(record: Record, field: TypedField) -> Node:
    """Return the type of a field, or `_UNCHECKED` if the class changes the names that this type accepts."""
    if isinstance(record, PydanticClass) and reads_input(record.cls, field.name):
        return _UNCHECKED
    # pydantic also applies these two settings to the standard dataclasses and TypedDicts inside a class.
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
        declared = _Message(field.message_type) if field.message_type else _UNCHECKED
        fields[json_name(field)] = declared
        fields[field.name] = declared
    if descriptor.GetOptions().map_entry:
        return _Contents(other=fields["value"])
    # A repeated field has the same descriptor as a single one, so the value may be an array of these messages.
    return _Contents(fields, items=[_Message(descriptor)])
