"""Detects that decoding stored data would replace the value of a renamed field with a default.

Stored data names its fields, so a rename looks like this: an object has a key that its class lacks, which is *dropped*,
and the class has a field that the object lacks, which is *gained*. Either change alone is harmless. So are both
together if a validator has carried the value over, or if the dropped key has no value to lose.

Raft snapshots, logged commands, saga steps and outbox messages all use `find_renames`. The search reads the encoded
data beside its type. It only decodes a part to see what a validator does, or which member of a union it is.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence, Set
from typing import Any, NamedTuple

import msgspec

from rpcfw._core.codec import Buffer, plan_of
from rpcfw._core.codec.common.raw import LIST_HEADS, MAP_HEADS, decode_names, items_of
from rpcfw._core.codec.plan import in_one_buffer
from rpcfw._core.hints import class_hints
from rpcfw._core.hints.shape import UNKNOWN
from rpcfw._core.tree import (
    Custom,
    Foreign,
    Node,
    PydanticClass,
    Record,
    TypedField,
    Union,
    node_of,
    per_node,
)
from rpcfw._core.tree.classes import reads_input
from rpcfw._core.tree.members import selector_of
from rpcfw._core.tree.traits import has_input_validator_note
from rpcfw._core.tree.unions import MEMBER_KEY, VALUE_KEY, is_untagged

_NO_VALUE: Any = object()
"""Stands for a value that has not been decoded, or cannot be."""
_Encoded = Buffer | msgspec.Raw
_Part = tuple[Node, _Encoded, Any]
"""A type, its data and its decoded value. The value is only known below a validator that reads the input."""


class Rename(NamedTuple):
    """A stored field whose value would be lost, and the field that would get its default instead.

    Attributes:
        owner: The name of their class.
        is_certain: Whether the writer's class lacked `new`. Otherwise, the writer may have omitted that field.
    """

    owner: str
    old: str
    new: str
    is_certain: bool = True

    def __str__(self) -> str:
        return (
            f"{self.owner} was stored with {self.old!r} and without {self.new!r}, "
            f"so {self.new!r} would get its default if it is the new name"
        )

    def advice(self) -> str:
        """Return how a follow-up or a sink can receive the stored value."""
        return (
            f'carry the value over with a pydantic `before` validator or msgspec.field(name="{self.old}"), '
            "or declare the old name again and read the value from it"
        )


class _Object(NamedTuple):
    """A stored object with keys that its class lacks. It has a `value` if a validator may have changed its data."""

    node: Node
    stored: dict[str, msgspec.Raw]
    unknown: list[str]
    value: Any


def field_lists(declared: object) -> list[list[str]]:
    """Return the stored keys of each class in a type. Data that was written with equal lists has no renames."""
    return [sorted(_keys_of(node)) for node in _classes_in(node_of(declared))]


def has_unknown_keys(declared: object, data: _Encoded) -> bool:
    """Return whether a stored value has a key that its class lacks. Otherwise, it has no renames."""
    return any(_objects_in(node_of(declared), data))


def find_renames(declared: object, data: _Encoded, written_with: Collection[Set[str]] = ()) -> list[Rename]:
    """Return the fields that seem to have been renamed since a value was stored.

    Args:
        declared: The current type of the value.
        data: The stored value.
        written_with: The keys of each class that the writer may have had, as far as they are known.
    """
    node = node_of(declared)
    found: dict[Rename, None] = {}
    added: _AddedKeys | None = None
    # An object with unknown keys was written by a class that has changed since.
    changed = Counter(map(frozenset, written_with)) - Counter(map(_keys_of, _classes_in(node)))
    for each in _objects_in(node, data):
        writers = [keys for keys in changed if each.stored.keys() <= keys]
        gained = [field for field in _fields_of(each.node) if _is_gained(field, each, writers)]
        if not gained:
            continue
        if isinstance(each.node, Record) and each.node.shape.allows_extra:
            # An extra field proves nothing, unless it used to be declared.
            declared_keys = set[str]().union(*(keys for keys in changed if keys <= each.stored.keys()))
            dropped = {key: each.stored[key] for key in each.unknown if key in declared_keys}
        else:
            added = added or _AddedKeys(node, data)
            dropped = {key: each.stored[key] for key in each.unknown if not added.has(each, key)}
        found |= dict.fromkeys(_renames_in(each, dropped, gained, knows_writer=bool(writers)))
    return [*found]


def removed_fields(
    declared: object, data: _Encoded, written_with: Collection[Set[str]]
) -> Iterator[tuple[Any, str, msgspec.Raw]]:
    """Yield the decoded object, the name and the stored value of each lost field that no validator has carried over."""
    declared_keys = set[str]().union(*written_with)
    for each in _objects_in(node_of(declared), data):
        owner = _decoded(each.node, msgspec.msgpack.encode(each.stored))
        dropped = {key: each.stored[key] for key in each.unknown if key in declared_keys}
        gained = [field for field in _fields_of(each.node) if field.name not in each.stored]
        carried = {_source_of(field, owner, dropped) for field in gained if _is_set(field, owner)}
        for key in dropped:
            if key not in carried and owner is not _NO_VALUE:
                yield owner, key, each.stored[key]


def _is_gained(field: TypedField, owner: _Object, writers: list[frozenset[str]]) -> bool:
    """Return whether a field was added to its class after an object was stored."""
    if field.name in owner.stored or field.is_excluded:
        return False
    # Any dataclass may omit a field. If it is decoded from data that lacks one, only its class has the default, and
    # encoding it again only writes the attributes of the instance.
    may_be_omitted = field.may_be_absent or dataclasses.is_dataclass(owner.node.cls)
    return not (may_be_omitted and any(field.name in keys for keys in writers))


def _renames_in(
    owner: _Object, dropped: dict[str, msgspec.Raw], gained: list[TypedField], *, knows_writer: bool
) -> Iterator[Rename]:
    defaulted = [field for field in gained if not _is_set(field, owner.value)]
    if defaulted and owner.value is not _NO_VALUE:
        # A validator that has not set every field only accounts for the values that it has carried over unchanged.
        for field in gained:
            # A fixed default that equals a dropped value is a coincidence, but a generated one cannot be.
            has_fixed_default = field in defaulted and field.default is not UNKNOWN
            if not has_fixed_default and (key := _source_of(field, owner.value, dropped)):
                del dropped[key]
    for field in defaulted:
        is_certain = knows_writer or not field.may_be_absent
        for key, data in dropped.items():
            # Removing one field while another is omitted is common, so such a field must at least fit the value.
            is_plausible = is_certain or _decoded(field.node, data) is not _NO_VALUE
            if is_plausible and would_lose(data, field.node, field.default):
                yield Rename(owner.node.cls.__name__, key, field.name, is_certain)


def _source_of(field: TypedField, owner: Any, dropped: dict[str, msgspec.Raw]) -> str | None:
    """Return the dropped key whose value has arrived in a field."""
    value = _value_of(field, owner)
    if value is _NO_VALUE:
        return None
    for key, data in dropped.items():
        if _is_equal(_decoded(field.node, data), value):
            return key
    return None


def would_lose(data: _Encoded, gained: Node, default: object) -> bool:
    """Return whether a stored value would be lost, if it belongs in a field of some type that gets its default."""
    value = _decoded(gained, data)
    if value is not _NO_VALUE:
        return not _is_equal(value, default)
    # The type may have changed with the name. Only an empty value, such as None or 0, then has nothing to lose.
    return bool(_decoded(node_of(Any), data))


def _is_set(field: TypedField, owner: Any) -> bool:
    """Return whether a validator has given a value to a field that the stored object lacks."""
    if owner is _NO_VALUE:
        return False
    if (names := getattr(owner, "__pydantic_fields_set__", None)) is not None:
        return field.name in names
    # Only a model records which fields are set. The result of a default factory cannot be recognized.
    value = _value_of(field, owner)
    is_generated = field.default is UNKNOWN and field.factory is not None
    return not (value is _NO_VALUE or is_generated or _is_equal(value, field.default))


def _is_equal(first: object, second: object) -> bool:
    try:
        return bool(first == second)
    except ValueError:  # arrays have no truth value
        return False


def _decoded(node: Node, data: _Encoded) -> Any:
    try:
        return plan_of(node.declared).decode_stored(memoryview(data))
    except Exception:  # a validator may raise anything
        return _NO_VALUE


class _AddedKeys:
    """The keys that serializers add when a stored value is decoded and encoded again. These are not dropped fields."""

    def __init__(self, node: Node, data: _Encoded) -> None:
        value = _decoded(node, data)
        self._when_stored = {(cls, key) for cls, key, _ in _added_to(node, value, stored=True)}
        # Older data is the output of all serializers. They may also keep an old name for callers, so compare values.
        self._when_sent = {*_added_to(node, value, stored=False)}

    def has(self, owner: _Object, key: str) -> bool:
        """Return whether a serializer could have added a key to a stored object."""
        cls = owner.node.cls
        return (cls, key) in self._when_stored or (cls, key, bytes(owner.stored[key])) in self._when_sent


def _added_to(node: Node, value: object, *, stored: bool) -> Iterator[tuple[type, str, bytes]]:
    """Encode a value, and yield the class, the key and the data of each entry that is not a field."""
    try:
        encoded = in_one_buffer(plan_of(node.declared, reveal=True, stored=stored).encode)(value)
    except Exception:  # a serializer may raise anything; all unknown keys then count as dropped
        return
    for each in _objects_in(node, encoded):
        for key in each.unknown:
            yield each.node.cls, key, bytes(each.stored[key])


# ------------------------------------------------------------------------------------------------ reading data


def _objects_in(root: Node, data: _Encoded) -> Iterator[_Object]:
    """Yield the stored objects that have unknown keys."""
    pending: list[_Part] = [(root, data, _NO_VALUE)]
    while pending:
        node, data, value = pending.pop()
        view = memoryview(data)
        if not _classes_in(node) or (view[0] not in MAP_HEADS and view[0] not in LIST_HEADS):
            continue
        if value is _NO_VALUE and _reads_input(node):
            value = _decoded(node, view)
        if wire := _wire_of(node):
            pending.append((wire, view, _NO_VALUE))
        elif isinstance(node, Union):
            pending += _member_of(node, view, value)
        elif isinstance(node, Foreign):  # such as `Secret[Card]`
            pending.append((node.children[0], view, _NO_VALUE))
        elif isinstance(node, Record) and node.shape.is_wrapper:
            pending.append((node.children[0], view, _value_of(node.fields[0], value)))
        elif fields := _fields_of(node):
            stored = _stored_fields(node, view)
            if unknown := stored.keys() - _keys_of(node):
                yield _Object(node, stored, sorted(unknown), value)
            nested = [field for field in fields if field.name in stored and _classes_in(field.node)]
            pending += [(field.node, stored[field.name], _value_of(field, value)) for field in nested]
        else:
            pending += _items_in(node, view, value)


def _member_of(union: Union, view: memoryview, value: Any) -> Iterator[_Part]:
    """Yield the member that some data is decoded as, if there is one."""
    place: int | None = 0
    if len(union.members) > 1:
        decoded = _decoded(union, view) if value is _NO_VALUE else value
        if decoded is _NO_VALUE:
            return
        place = selector_of(union).select(decoded)
    if is_untagged(union) and (named := _by_name(view)).keys() == {MEMBER_KEY, VALUE_KEY}:
        view = memoryview(named[VALUE_KEY])
    if place is not None:
        yield union.members[place], view, value


def _items_in(node: Node, view: memoryview, value: Any) -> Iterator[_Part]:
    """Yield the items of a list, a set or a tuple, or the alternating keys and values of a dict."""
    items = items_of(view, 2 if view[0] in MAP_HEADS else 1)
    values: Sequence[Any] = ()
    if isinstance(value, Mapping):
        values = [*itertools.chain.from_iterable(value.items())]
    elif isinstance(value, Collection):
        values = [*value]
    if len(values) != len(items):
        values = [_NO_VALUE] * len(items)
    return zip(itertools.cycle(node.children), items, values, strict=False)


def _stored_fields(node: Node, view: memoryview) -> dict[str, msgspec.Raw]:
    if view[0] in MAP_HEADS:
        return _by_name(view)
    # The fields are stored by position, after the tag.
    start = 1 if isinstance(node, Record) and node.shape.tag else 0
    return dict(zip((field.name for field in _fields_of(node)), items_of(view, 1)[start:], strict=False))


def _by_name(view: memoryview) -> dict[str, msgspec.Raw]:
    """Return the entries of a map whose keys are text, and no entries for any other data."""
    try:
        return decode_names(view)
    except msgspec.ValidationError:
        return {}


def _value_of(field: TypedField, owner: Any) -> Any:
    if isinstance(owner, dict):
        return owner.get(field.name, _NO_VALUE)
    return getattr(owner, field.attribute, _NO_VALUE)


# ----------------------------------------------------------------------------------------------- reading types


@per_node
def _classes_in(root: Node) -> list[Node]:
    """Return the classes with fields in a type. Unlike `Node.walk`, this includes wire types and attrs classes."""
    found = [root]
    for node in found:  # also visits the nodes that the loop appends
        for part in _types_in(node):
            if part not in found:
                found.append(part)
    return [*filter(_fields_of, found)]


def _types_in(node: Node) -> Sequence[Node]:
    if wire := _wire_of(node):
        return [wire]
    return [field.node for field in _fields_of(node)] or node.children


def _wire_of(node: Node) -> Node | None:
    return node.wire if isinstance(node, Custom | Foreign) else None


@per_node
def _fields_of(node: Node) -> Sequence[TypedField]:
    if isinstance(node, Record):
        return node.fields
    # Replicated state may contain attrs classes, which the tree does not describe.
    if _wire_of(node) or not (attributes := getattr(node.cls, "__attrs_attrs__", ())):
        return ()
    hints = class_hints(node.cls, node.arguments)
    fields = []
    for each in attributes:
        part = node_of(hints.get(each.name, Any))
        fields.append(TypedField(each.name, part.declared, each.default, attribute=each.name, node=part))
    return fields


@per_node
def _keys_of(node: Node) -> frozenset[str]:
    keys = {field.name for field in _fields_of(node)}
    if isinstance(node, Record) and node.shape.tag:
        keys.add(node.shape.tag[0])
    return frozenset(keys)


@per_node
def _reads_input(node: Node) -> bool:
    """Return whether a program's code receives the data of a type, and so can rename keys at any depth."""
    if has_input_validator_note(node):
        return True
    if not isinstance(node, PydanticClass):
        return False
    has_own_init = getattr(node.cls, "__pydantic_custom_init__", False)
    return has_own_init or any(reads_input(node.cls, field.name) for field in node.fields)
