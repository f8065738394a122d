"""Rejects a reply with a *stray*: an object with fields in a place whose type declares none, such as a `str` field.

An instance is sent without validation, and encoders write whatever it holds. After ``post.author = account``, the
caller would receive every field of the account. A type is *plain* if it only has scalars and collections of them.

JSON and protobuf test each scalar anyway. For msgpack, that would slow down every result, so only the encoder's hook
looks for strays. It tests the plain fields of each model, and rejects any model if the declared type has none. msgspec
writes dataclasses and Structs without the hook, so their fields are not tested.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Callable, Mapping, Sequence

import msgspec

from rpcfw._core.codec.common.errors import PlacedError
from rpcfw._core.codec.common.functions import Convert, at, same
from rpcfw._core.codec.common.packing import ModelCheck, checking_encoder, pack_foreign
from rpcfw._core.codec.common.walker import Walker
from rpcfw._core.codec.send.exact import (
    OTHER_CLASSES,
    Builder,
    Policy,
    Rules,
    expectation,
    fill_record,
    is_exact,
)
from rpcfw._core.codec.send.undeclared import WITHOUT_MESSAGES, fill_on_first_use, rule_without_messages
from rpcfw._core.hints.shape import class_kind_of
from rpcfw._core.tree import Anything, Custom, Model, Node, Record, TypedField, Union, per_node
from rpcfw._core.tree.built_ins import SCALARS
from rpcfw._core.tree.model_fields import fields_of_serializer_methods, has_unset_default
from rpcfw._core.tree.traits import has_serializers, is_encoded, is_iterable, is_plain, serializers_of

_SCALAR_CLASSES = frozenset({*SCALARS, type(None)})


@per_node
def strays_checker(node: Node) -> Convert:
    """Return a function that returns its argument, or raises PlacedError if that contains a stray."""
    expected = expectation(node, _STRAYS)
    search = _STRAYS.of(node)

    def check(value: object) -> object:
        if not is_exact(expected, value):
            search(value)
        return value

    return check


def reply_encoder(nodes: Sequence[Node]) -> Callable[[object], bytes]:
    """Return the msgpack encoder for a reply with values of some types."""
    if any(node.holds(_may_be_model) for node in nodes):
        return _encode_checking_models
    return _encode_without_models


def _model_checker(model: Model) -> Convert:
    """Return a `strays_checker` with a shortcut for flat models, which matters without the C extension."""
    check = strays_checker(model)

    def check_unless_flat(value: object) -> object:
        is_flat = _SCALAR_CLASSES.issuperset(map(type, value.__dict__.values()))
        return value if is_flat else check(value)

    return check_unless_flat


def _may_be_model(node: Node) -> bool:
    return isinstance(node, Model | Anything | Custom) or has_serializers(node)


def _pack_unless_model(value: object) -> object:
    _reject_records(value)
    return pack_foreign(value)


def _reject_records(value: object) -> None:
    # A named tuple counts as a tuple.
    if class_kind_of(type(value)) and not isinstance(value, tuple | enum.Enum):
        raise PlacedError(
            f"the declared type has no fields, but got {type(value).__name__}; assign one of its attributes instead"
        )
    if isinstance(value, Mapping | list | tuple | set | frozenset):
        for part in value.values() if isinstance(value, Mapping) else value:
            _reject_records(part)


@dataclasses.dataclass(frozen=True)
class _Strays(Walker, Policy):
    """Searches a value for strays. As a `Policy`, it finds the values that need no search.

    Any other mismatch passes, because the other steps convert or report it.
    """

    def is_open(self, node: Node) -> bool:
        # A serializer decides what is sent, and a search would exhaust an iterator.
        if serializers_of(node) or is_encoded(node) or is_iterable(node):
            return True
        return not (is_plain(node) or node.children)

    def fill(self, rules: Rules, node: Node, builder: Builder) -> None:
        if is_plain(node):
            fill_on_first_use(rules, rule_without_messages)
        elif isinstance(node, Union):
            rules[type(None)] = None
            for member in node.members:
                if not is_plain(member):
                    rules |= builder.of(member, self) or {}
        elif isinstance(node, Record):
            fill_record(
                rules, node, lambda field: builder.of(field.node, self) if _is_searched(node, field) else None
            )
            fill_on_first_use(rules, lambda cls: rules[node.cls] if node.cls in cls.__mro__ else None)
        else:
            super().fill(rules, node, builder)
        rules.setdefault(OTHER_CLASSES, None)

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
_encode_checking_models = checking_encoder(ModelCheck(_model_checker, WITHOUT_MESSAGES))
_encode_without_models = msgspec.msgpack.Encoder(enc_hook=_pack_unless_model).encode
