"""The rules for values that rpcfw stores or copies for its own use.

Examples are a result in the idempotency cache and a command in a Raft log. The decoded copy must equal the original,
but a pydantic serializer may lose information, and would run a second time when the copy is sent. To *reduce* a value
is to convert it to the data that is encoded.

Such a value is read by the ordinary decoder, which runs validators. Serializers are skipped, unless a validator may
depend on their output. To find that out, the value is decoded again and compared.

These values are exceptions:

- A model's serializer is applied if it depends on a private attribute or a subclass, because neither is copied.
- A model is serialized if it is in `Any`, or in a field that pydantic serializes. So is a model under a validator
  that receives the input, if that validator is outside a model.
- A `datetime` is converted to UTC in `Any`, in a union with a type other than None, and under a validator that
  receives the input.
- A secret with a JSON serializer is stored unmasked outside a model.
- If a necessary serializer drops an excluded field that is set, storing a model fails. Another class loses the field.
- Storing fails if an excluded field refers back to its parent.
- A serializer inside `Json[...]` always runs. `in_process` therefore pickles such arguments if it can.
"""

import contextlib
import datetime
import functools
import math
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

import msgspec

from rpcfw._core.codec.common.errors import PlacedError
from rpcfw._core.codec.common.functions import Convert, on_first_use
from rpcfw._core.codec.common.packing import encode_revealing, encode_value, packer_of
from rpcfw._core.codec.receive.models import BUILT_IN
from rpcfw._core.codec.receive.targets import decoder_of
from rpcfw._core.codec.send.conform import instance_maker
from rpcfw._core.codec.send.exact import has_class_defaults
from rpcfw._core.codec.send.serializers import serializer_of
from rpcfw._core.codec.send.stand_ins import is_revealing
from rpcfw._core.hints.shape import REQUIRED
from rpcfw._core.tree import Model, Node, Reach, Record, TypedField, node_of, per_node
from rpcfw._core.tree.classes import changes_writers, decorators_of, has_validators, reads_input
from rpcfw._core.tree.model_fields import is_conditional, is_plain_field, serializer_mode, written_fields
from rpcfw._core.tree.traits import (
    has_excluded_fields,
    has_input_validator_note,
    holds_secrets,
    is_open,
    runs_validators,
)

_MINUTE = datetime.timedelta(minutes=1)
_reduced = ContextVar[dict[tuple[int, Model], tuple[object, object]] | None]("rpcfw_reduced", default=None)
"""The models that `RestorableModel` has reduced for the current message, each with its result."""


def has_no_offset(value: object) -> bool:
    """Return False only for a datetime whose UTC offset is a nonzero number of whole minutes."""
    offset = value.utcoffset() if isinstance(value, datetime.datetime) else None
    # A msgpack timestamp loses the offset, whereas RFC 3339 text keeps hours and minutes. Neither can hold an offset
    # with seconds, such as +00:19:32, so that offset counts as none.
    return not offset or bool(offset % _MINUTE)


def with_offset(value: Any) -> object:
    """Return a datetime with a UTC offset as text, and any other value as it is."""
    return value if has_no_offset(value) else datetime.datetime.isoformat(value)


def has_input_validator(model: Model, field: TypedField) -> bool:
    """Return whether a validator of a model receives the data of a field before it is converted."""
    return reads_input(model.cls, field.name) or has_input_validator_note(field.node)


def may_need_serializer(node: Node) -> bool:
    """Return whether a value may be lost without its serializer.

    A validator may reverse the serializer, a secret is masked, and an integer may exceed 64 bits.
    """
    has_ints = any(part.cls is int for part in node.walk(Reach.OUTSIDE_CLASSES))
    return has_ints or node.holds(runs_validators) or holds_secrets(node)


def _has_serializer(model: Model, field: TypedField) -> bool:
    if field.name in written_fields(model) and field.node.holds(has_excluded_fields):
        return True  # pydantic's own serializer would omit them
    model_serializers = decorators_of(model.cls).model_serializers
    return bool(model_serializers or serializer_mode(model, field) or is_conditional(model, field))


def is_serialized_model(node: Node) -> bool:
    """Return whether a type is a pydantic model with a serializer."""
    return isinstance(node, Model) and any(_has_serializer(node, field) for field in node.fields)


@per_node
def serialized_fields(model: Model) -> frozenset[str]:
    """Return the fields of a model that a serializer writes, or whose validator receives serialized models."""
    return frozenset(
        field.name
        for field in model.fields
        if _has_serializer(model, field)
        or (has_input_validator(model, field) and field.node.holds(is_serialized_model))
    )


def may_lack_defaults(node: Record) -> bool:
    """Return whether msgspec could omit a default of a dataclass that stored arguments must have.

    A decoded instance lacks the defaults of omitted fields in its `__dict__`, so msgspec would omit them again. A later
    change of the default would then change the stored object.
    """
    if not has_class_defaults(node):
        return False
    try:
        for field in node.fields:
            if field.default is not REQUIRED and field.factory is None:
                msgspec.convert(field.default, field.type)
    except ValueError, TypeError:  # a copy with a default such as `note: str = None` could not be decoded
        return False
    return True


def _skippable_fields(model: Model) -> frozenset[str]:
    """Return the fields of a model that have a serializer, and can be stored without it whatever their values."""
    if model.cls.__private_attributes__:  # a serializer may read them, and they are not stored
        return frozenset()
    skippable = [
        field
        for field in model.fields
        if is_plain_field(model, field)
        and not (has_validators(model.cls, field.name) or may_need_serializer(field.node))
    ]
    if decorators_of(model.cls).model_serializers:  # it applies to all fields or to none
        are_all_skippable = len(skippable) == len(model.fields)
        return frozenset(field.name for field in skippable) if are_all_skippable else frozenset()
    return frozenset(field.name for field in skippable if serializer_mode(model, field))


def reject_excluded(value: Any) -> None:
    """Raise PlacedError if a model in a value has a set, excluded field. Call this before pydantic serializes it."""
    node = node_of(type(value))
    if isinstance(node, Record):
        for field in node.fields:
            if not field.is_excluded:
                reject_excluded(getattr(value, field.attribute, None))
            elif isinstance(node, Model) and field.name in value.model_fields_set:
                raise PlacedError(
                    f"the excluded field {node.cls.__name__}.{field.name} would be lost, because a serializer writes "
                    "its model; remove the serializer, or declare a model without the field"
                )
    elif isinstance(value, dict | list | tuple | set | frozenset):
        for part in value.values() if isinstance(value, dict) else value:
            reject_excluded(part)


def _restorer(node: Node) -> Convert:
    """Return a function that returns the value that a reader would get for some data."""
    decode = on_first_use(lambda: decoder_of(node, BUILT_IN))  # the type may be recursive
    return lambda data: decode(encode_revealing(data) if is_revealing() else encode_value(data))


class RestorableModel:
    """Reduces a model, and skips a field's serializer if the field still decodes to its original value.

    Args:
        model: A pydantic model whose validators may depend on its serializers.
        reducer_without: Returns the function that reduces an instance without the serializers of some fields.
    """

    def __init__(self, model: Model, reducer_without: Callable[[frozenset[str]], Convert]) -> None:
        self._model = model
        self._reducer_without = functools.lru_cache(maxsize=64)(reducer_without)
        self._skippable = _skippable_fields(model)
        self._serialized = serialized_fields(model)
        self._restore = _restorer(model)
        self._has_model_serializer = bool(decorators_of(model.cls).model_serializers)
        self._untyped = {  # the fields with `Any` that have no validator to reverse a serializer
            field.name
            for field in model.fields
            if is_open(field.node)
            and not (has_validators(model.cls, field.name) or field.node.holds(runs_validators))
        }

    def reduce(self, value: object) -> object:
        """Return the data to store for a value."""
        if self._skippable == self._serialized and not changes_writers(value.__class__, self._model.cls):
            return self._reducer_without(self._skippable)(value)
        # Each level of a recursive model is reduced twice, so the results of the levels below it are kept.
        if (known := _reduced.get()) is None:
            token = _reduced.set({})
            try:
                return self._reduce_once(value)
            finally:
                _reduced.reset(token)
        if (key := (id(value), self._model)) not in known:
            # The entry keeps `value` alive, so that its `id` cannot be reused.
            known[key] = value, self._reduce_once(value)
        return known[key][1]

    def _reduce_once(self, value: object) -> object:
        if not isinstance(value, self._model.cls):
            value = instance_maker(self._model)(value)
        # First skip all serializers. `changed` then names the fields that decode to a different value, and so need
        # their serializers. It is empty if all fields were restored, and None if the attempt raised an error.
        data, changed = self._round_trip(value, self._serialized)
        if changed == set():
            return data
        possibly_needed = self._serialized - self._skippable
        # No search is needed if one serializer covers all fields, or if only one field can have caused the failure.
        if self._has_model_serializer or (changed is None and len(possibly_needed) == 1):
            # Even a skippable serializer must run if it reads something that a subclass overrides.
            return self._reducer_without(self._skippable - (changed or set()))(value)
        if changed is None:
            # The error does not say which field needs its serializer, so try each one separately.
            changed = {
                name
                for name in possibly_needed
                if self._round_trip(value, self._skippable | {name})[1] != set()
            }
        # Run the serializers of the changed fields, and skip all others.
        return self._reducer_without(self._serialized - changed)(value)

    def _round_trip(self, value: Any, skipped: frozenset[str]) -> tuple[object, set[str] | None]:
        """Return the data without some serializers, and the fields that this changes, or None if it is invalid."""
        try:
            data = self._reducer_without(skipped)(value)
            copy = self._restore(data)
            changed = {
                name
                for name in skipped - self._skippable
                if _differs(getattr(copy, name), getattr(value, name))
            }
            # The copy may lack private attributes or a subclass's overrides. That matters if a serializer reads them.
            loses_private = copy.__pydantic_private__ != value.__pydantic_private__
            if loses_private or changes_writers(value.__class__, self._model.cls):
                changed |= self._written_differently(value, copy)
            elif changed & self._untyped:
                # Under `Any`, a tuple comes back as a list, for example. That is harmless if both serialize alike.
                harmless = self._untyped - self._written_differently(value, copy)
                changed -= harmless
        except Exception:  # a validator may raise anything for input that it does not expect
            return None, None
        return data, changed

    def _written_differently(self, first: object, second: object) -> set[str]:
        """Return the fields for which the serializers of two instances have different output."""
        one, other = map(packer_of(self._model), (first, second))
        names = {field.name for field in self._model.fields}
        if self._has_model_serializer or self._model.shape.is_wrapper:
            return set() if _is_same_output(one, other) else names
        return {name for name in names if not _is_same_output(one.get(name), other.get(name))}


def _differs(first: object, second: object) -> bool:
    """Return whether two values differ. NaN equals NaN, and arrays are compared as a whole."""
    with contextlib.suppress(ValueError):  # an array has no truth value
        if first == second:
            return False
    # `==` cannot confirm a copy of NaN or of an array, so compare in two other ways. `repr` distinguishes a tuple from
    # a list, which have the same encoding. The encoding includes the secrets and array items that `repr` hides.
    return repr(first) != repr(second) or encode_revealing(first) != encode_revealing(second)


def _is_same_output(first: object, second: object) -> bool:
    """Return whether two outputs of a serializer are equivalent. Unlike in `_differs`, a tuple matches a list."""
    return bool(first == second) or encode_revealing(first) == encode_revealing(second)


def restorable(node: Node, reduce_plain: Convert) -> Convert:
    """Return a function that skips a type's serializers, unless only their output decodes to the original value.

    Args:
        node: A type with serializers in its own metadata.
        reduce_plain: Reduces a value of that type without the serializers.
    """
    serialize = serializer_of(node)
    restore = _restorer(node)

    def restores(data: object, value: object) -> bool:
        try:
            copy = restore(data)
            # A serializer and its validator may cause a rounding error, for example by converting units.
            return math.isclose(copy, value) if type(value) is float else bool(copy == value)
        except Exception:  # a validator may raise anything for input that it does not expect
            return False

    def reduce(value: object) -> object:
        data = reduce_plain(value)
        if restores(data, value):
            return data
        serialized = serialize(value)
        return serialized if restores(serialized, value) else data

    return reduce
