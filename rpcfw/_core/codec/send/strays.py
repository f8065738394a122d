"""Rejects a reply with a *stray*: an object with fields in a place whose type declares none, such as a `str` field.

An instance is sent without validation, and encoders write whatever it holds. After ``post.author = account``, the
caller would receive every field of the account. A type is *plain* if it only has scalars and collections of them.

For msgpack, a separate search would slow down every result, so the encoder's hook tests the plain fields of each model,
and `simple_encoder` tests those of a dataclass while it writes them. `search_before` covers all other places.
"""

from __future__ import annotations

import enum
import inspect
import types
from collections.abc import Container, Mapping
from typing import Any

import msgspec

from rpcfw._core.codec.common.errors import PlacedError
from rpcfw._core.codec.common.functions import Convert, at, same, then
from rpcfw._core.codec.common.packing import (
    ModelCheck,
    checking_encoder,
    keeps_fields_in_dict,
    simple_encoder,
)
from rpcfw._core.codec.common.walker import Walker
from rpcfw._core.codec.send.exact import (
    ENTRIES,
    ITEMS,
    KEYS,
    OTHER_CLASSES,
    POSITIONS,
    SLOTS,
    AnyScalarRules,
    Builder,
    Expected,
    Policy,
    Rule,
    Rules,
    expectation,
    fill_collection,
    fill_record,
    if_exact,
    is_exact,
    never,
)
from rpcfw._core.codec.send.undeclared import collection_base, fill_on_first_use, is_collection
from rpcfw._core.hints.shape import class_kind_of
from rpcfw._core.tree import (
    Anything,
    Entries,
    Items,
    Model,
    Node,
    Positions,
    Record,
    TypedField,
    Union,
    per_node,
)
from rpcfw._core.tree.built_ins import SCALARS
from rpcfw._core.tree.model_fields import fields_of_serializer_methods, has_unset_default
from rpcfw._core.tree.traits import is_encoded, is_iterable, is_plain, serializers_of

_SCALAR_CLASSES = frozenset({*SCALARS, type(None)})


@per_node
def strays_checker(node: Node) -> Convert:
    """Return a function that returns its argument, or raises PlacedError if that contains a stray."""
    return if_exact(expectation(node, _STRAYS), same, _searcher(node))


def search_before(node: Node, write: Convert) -> Convert:
    """Wrap a function that passes an exact value on to `encode_reply`, so that no stray is sent."""
    if not node.children or not (is_plain(node) or node.holds(_escapes_hook)):
        return write
    return if_exact(expectation(node, _STRAYS), write, then(_searcher(node), write))


def exact_encoder(node: Node, write: Convert) -> Convert:
    """Return a `search_before` for the msgpack encoder of a whole reply. It may replace that encoder."""
    checked = search_before(node, write)
    # A search is cheap for a list of scalars, but reading a dict twice is not.
    has_dicts = node.holds(Record) or node.holds(Entries) or node.holds(Anything)
    return simple_encoder(node, checked) if has_dicts and not node.holds(_has_plain_member) else checked


def fields_checker(node: Record, skipped: Container[str]) -> Convert:
    """Return a `strays_checker` for a dict of the fields of a class."""
    searched = {
        field.name: field.node
        for field in node.fields
        if field.name not in skipped and _is_searched(node, field)
    }
    keys = dict.fromkeys(field.name for field in node.fields)
    keys |= {name: expectation(part, _STRAYS) for name, part in searched.items()}

    def search(fields: dict[str, object]) -> object:
        for name, part in searched.items():
            at(f".{name}", strays_checker(part), fields.get(name))
        return fields

    return if_exact({dict: (KEYS, keys)}, same, search)


def _searcher(node: Node) -> Convert:
    search = _STRAYS.of(node)

    def search_and_return(value: object) -> object:
        search(value)
        return value

    return search_and_return


def _model_checker(model: Model) -> Convert:
    """Return a `strays_checker` with a shortcut for flat models, which matters without the C extension."""
    check = strays_checker(model)

    def check_unless_flat(value: object) -> object:
        is_flat = _SCALAR_CLASSES.issuperset(map(type, value.__dict__.values()))
        return value if is_flat else check(value)

    return check_unless_flat


def _escapes_hook(node: Node) -> bool:
    """Return whether a type may have a place for a stray that is not in a plain field of a model."""
    if isinstance(node, Model) or is_plain(node):
        return False
    return isinstance(node, Record | Positions | Entries) or _has_plain_member(node)


def _has_plain_member(node: Node) -> bool:
    """Return whether a type is a union such as `Order | list[str]`, which is only plain in part."""
    return not is_plain(node) and any(member.children and is_plain(member) for member in node.members)


def _is_record(cls: type) -> bool:
    # A named tuple counts as a tuple. msgspec also writes the classes of attrs.
    has_fields = class_kind_of(cls) or hasattr(cls, "__attrs_attrs__")
    return bool(has_fields) and not issubclass(cls, tuple | enum.Enum)


def _parts_of(value: Any) -> list[object]:
    """Return the items, or the keys and values, that an encoder finds in a value that is not a record."""
    if isinstance(value, Mapping):
        return [*value.keys(), *value.values()]
    return [*value] if is_collection(type(value)) else []


def _reject_records(value: object) -> None:
    if _is_record(type(value)):
        raise PlacedError(
            f"the declared type has no fields, but got {type(value).__name__}; use one of its attributes, "
            "or convert it to the declared type"
        )
    for part in _parts_of(value):
        _reject_records(part)


def _rule_without_records(cls: type) -> Rule:
    if _is_record(cls):
        return never
    if base := collection_base(cls):
        return (ENTRIES, (_WITHOUT_RECORDS, _WITHOUT_RECORDS)) if base is dict else (ITEMS, _WITHOUT_RECORDS)
    return (lambda value: is_exact(_WITHOUT_RECORDS, _parts_of(value))) if is_collection(cls) else None


class _Strays(Walker, Policy, msgspec.Struct, frozen=True):
    """Searches a value for strays. As a `Policy`, it finds the values that need no search.

    Any other mismatch passes, because the other steps convert or report it.
    """

    rules_class = AnyScalarRules

    def is_open(self, node: Node) -> bool:
        # A serializer decides what is sent, and a search would exhaust an iterator.
        if serializers_of(node) or is_encoded(node) or is_iterable(node):
            return True
        return not (is_plain(node) or node.children)

    def fill(self, rules: Rules, node: Node, builder: Builder) -> None:
        if is_plain(node):
            fill_on_first_use(rules, _rule_without_records)
        elif isinstance(node, Union):
            rules[type(None)] = None
            for member in node.members:
                if not is_plain(member):
                    rules |= builder.of(member, self) or {}
                elif isinstance(member, Items | Positions | Entries):
                    self._fill_collection(rules, member, builder)
        elif isinstance(node, Record):
            self._fill_record(rules, node, builder)
            fill_on_first_use(rules, lambda cls: rules[node.cls] if node.cls in cls.__mro__ else None)
        elif isinstance(node, Items | Positions | Entries):
            self._fill_collection(rules, node, builder)
        rules.setdefault(OTHER_CLASSES, None)

    def _fill_collection(self, rules: Rules, node: Items | Positions | Entries, builder: Builder) -> None:
        fill_collection(rules, node, lambda part: builder.of(part, self))
        if isinstance(node, Entries):
            rules[dict] = (ENTRIES, (builder.of(node.key, self), builder.of(node.value, self)))

    def _fill_record(self, rules: Rules, node: Record, builder: Builder) -> None:
        """Add the rule of a class. Reading its slots or its `__dict__` is much faster than looking up attributes."""

        def of(field: TypedField) -> Expected:
            return builder.of(field.node, self) if _is_searched(node, field) else None

        slots = [inspect.getattr_static(node.cls, field.attribute, None) for field in node.fields]
        # Each rule is added before its details, because a union among the fields may copy it.
        if node.class_kind == "named tuple":
            positions: list[Expected] = []
            rules[node.cls] = (POSITIONS, positions)
            positions += map(of, node.fields)
        elif all(type(slot) is types.MemberDescriptorType for slot in slots):
            details: list[tuple[object, Expected]] = []
            rules[node.cls] = (SLOTS, details)
            details += zip(slots, map(of, node.fields), strict=True)
        else:
            fill_record(rules, node, of, is_stored=keeps_fields_in_dict(node))

    def key(self, node: Node) -> Convert:
        return self.of(node)

    def of(self, node: Node) -> Convert:
        if self.is_open(node):
            return same
        return _reject_records if is_plain(node) else self.inside(node)

    def record(self, node: Record) -> Convert:
        if node.class_kind == "typed dict":
            return super().record(node)
        steps = [(field, self.of(field.node)) for field in node.fields if _is_searched(node, field)]

        def search(value: object) -> None:
            if not isinstance(value, node.cls):
                return
            for field, step in steps:
                if not has_unset_default(value, field):  # a model's default may be of any class
                    at(f".{field.name}", step, getattr(value, field.attribute, None))

        return search


def _is_searched(owner: Record, field: TypedField) -> bool:
    return not field.is_excluded and field.name not in fields_of_serializer_methods(owner)


_STRAYS = _Strays()
_WITHOUT_RECORDS = AnyScalarRules()
fill_on_first_use(_WITHOUT_RECORDS, _rule_without_records)
encode_reply = checking_encoder(ModelCheck(_model_checker, _WITHOUT_RECORDS))
"""Encodes a value as msgpack, and rejects a stray in a plain field of a model."""
