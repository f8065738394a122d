"""The rules for values that rpcfw stores or copies for its own use.

Such a value is read by the ordinary decoder, which runs validators. Serializers are skipped, unless a validator may
depend on their output.
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import math
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from rpcfw._core.codec.instances import instance_maker, is_revealing
from rpcfw._core.codec.models import (
    custom_mode,
    encode_revealing,
    encode_value,
    is_conditional,
    is_plain_field,
    packer_of,
)
from rpcfw._core.codec.projection.projection import Projection, reduced
from rpcfw._core.codec.pydantic_types import (
    changes_writers,
    has_validators,
    holds_secrets,
    holds_validators,
    is_input_validator,
    is_open,
    nested_types,
    reads_input,
)
from rpcfw._core.codec.serializers import serializer_of
from rpcfw._core.codec.targets import decoder_of
from rpcfw._core.codec.validators import BUILT_IN
from rpcfw._core.codec.walker import Convert
from rpcfw._core.hints.shape import sort_of

_reduced = ContextVar[dict[Any, tuple[Any, Any]] | None]("rpcfw_reduced", default=None)
_MINUTE = datetime.timedelta(minutes=1)


def _encode(data: Any) -> bytes:
    return encode_revealing(data) if is_revealing() else encode_value(data)


def fill_datetime(made: Projection) -> None:
    """Set up a `Projection` to store a datetime with a UTC offset as text, because a msgpack timestamp has none."""
    made.is_encoded = True
    made.predicates[datetime.datetime] = lambda value: not _has_offset(value)
    made.reduce = lambda value: datetime.datetime.isoformat(value) if _has_offset(value) else value


def _has_offset(value: Any) -> bool:
    offset = value.utcoffset() if isinstance(value, datetime.datetime) else None
    return bool(offset and not offset % _MINUTE)  # RFC 3339 has no seconds in an offset


def skipped_serializers(model: Any) -> frozenset[str]:
    """Return the fields of a pydantic model that have a serializer, and can always be stored without it."""
    if model.__private_attributes__:  # a serializer may read them, and they are not stored
        return frozenset()
    free = {
        name
        for name, info in model.model_fields.items()
        if is_plain_field(model, name)
        and not (has_validators(model, name) or may_need_serializer(info.rebuild_annotation()))
    }
    if model.__pydantic_decorators__.model_serializers:  # it applies to all fields or to none
        return frozenset(free if len(free) == len(model.model_fields) else ())
    return frozenset(name for name in free if custom_mode(model, name))


def serialized_fields(model: Any) -> frozenset[str]:
    """Return the fields of a model that a serializer writes, or whose validator receives serialized models."""
    return frozenset(
        name
        for name, info in model.model_fields.items()
        if _has_serializer(model, name)
        or (is_input(model, name) and holds_serialized_models(info.annotation))
    )


def holds_serialized_models(declared: Any) -> bool:
    """Return whether a type contains a pydantic model with a serializer."""
    models = (part for part in nested_types(declared) if sort_of(part) == "model")
    return any(_has_serializer(model, name) for model in models for name in model.model_fields)


def _has_serializer(model: Any, name: str) -> bool:
    return bool(
        model.__pydantic_decorators__.model_serializers
        or custom_mode(model, name)
        or is_conditional(model, name)
    )


def is_input(model: Any, name: str) -> bool:
    """Return whether a validator of a model receives the data of a field before it is converted."""
    notes = model.model_fields[name].metadata if name in model.model_fields else ()
    return reads_input(model, name) or any(map(is_input_validator, notes))


def restorable_model(model: Any, skipping: Callable[[frozenset[str]], Convert]) -> Convert:
    """Return a function that skips the serializer of each field that decoding restores without it.

    Args:
        model: A pydantic model whose validators may depend on its serializers.
        skipping: Returns the function that reduces an instance without the serializers of some fields.
    """
    safe, every = skipped_serializers(model), serialized_fields(model)
    decoder = functools.cache(lambda: decoder_of(model, BUILT_IN))  # the type may be recursive
    skipping = functools.lru_cache(maxsize=64)(skipping)
    is_whole = bool(model.__pydantic_decorators__.model_serializers)  # it applies to all fields or to none
    untyped = {  # no validator can reverse their serializers
        name
        for name in every
        if is_open(declared := model.model_fields[name].rebuild_annotation())
        and not (has_validators(model, name) or holds_validators(declared))
    }

    def reduce(value: Any) -> Any:
        if safe == every and not changes_writers(value.__class__, model):
            return skipping(safe)(value)
        # Each level of a recursive model is reduced twice, so the results of the levels below it are kept.
        if (known := _reduced.get()) is None:
            token = _reduced.set({})
            try:
                return reduce_once(value)
            finally:
                _reduced.reset(token)
        if (key := (id(value), model)) not in known:
            known[key] = value, reduce_once(value)
        return known[key][1]

    def attempt(value: Any, names: frozenset[str]) -> tuple[Any, set[str] | None]:
        """Return the data without some serializers, and the fields that this changes, or None if it is invalid."""
        try:
            data = skipping(names)(value)
            copy = decoder()(_encode(data))
            changed = {name for name in names - safe if _differs(getattr(copy, name), getattr(value, name))}
            if copy.__pydantic_private__ != value.__pydantic_private__ or changes_writers(
                value.__class__, model
            ):
                changed |= _written_differently(model, value, copy)
            elif changed & untyped:
                changed -= untyped - _written_differently(model, value, copy)
        except Exception:  # a validator may raise anything for input that it does not expect
            return None, None
        return data, changed

    def reduce_once(value: Any) -> Any:
        value = value if isinstance(value, model) else instance_maker(model)(value)
        data, changed = attempt(value, every)
        if changed == set():
            return data
        if is_whole or (changed is None and len(every - safe) == 1):
            return skipping(safe - (changed or set()))(value)
        if changed is None:
            changed = {name for name in every - safe if attempt(value, safe | {name})[1] != set()}
        return skipping(every - changed)(value)

    return reduce


def _differs(first: Any, second: Any) -> bool:
    """Return whether two values differ. NaN equals NaN, and arrays are compared as a whole."""
    with contextlib.suppress(ValueError):  # an array has no truth value
        if first == second:
            return False
    return repr(first) != repr(second) or encode_revealing(first) != encode_revealing(second)


def _written_differently(model: Any, first: Any, second: Any) -> set[str]:
    """Return the fields for which the serializers of two instances have different output."""
    one, other = packer_of(model)(first), packer_of(model)(second)
    if model.__pydantic_decorators__.model_serializers or model.__pydantic_root_model__:
        return set() if _is_same(one, other) else set(model.model_fields)
    return {name for name in model.model_fields if not _is_same(one.get(name), other.get(name))}


def _is_same(first: Any, second: Any) -> bool:
    return bool(first == second) or encode_revealing(first) == encode_revealing(second)


def may_need_serializer(declared: Any) -> bool:
    """Return whether a value may be lost without its serializer.

    A validator may reverse the serializer, a secret is masked, and an integer may exceed 64 bits.
    """
    return holds_validators(declared) or holds_secrets(declared) or int in nested_types(declared, ())


def restorable(declared: Any, plain: Projection) -> Convert:
    """Return a function that applies a type's serializers only if decoding then restores the value, and not otherwise.

    Args:
        declared: A type with serializers in its own metadata.
        plain: The projection of that type without the serializers.
    """
    serialize = serializer_of(declared)
    decoder = functools.cache(lambda: decoder_of(declared, BUILT_IN))  # the type may be recursive

    def restores(data: Any, value: Any) -> bool:
        try:
            copy = decoder()(_encode(data))
            return math.isclose(copy, value) if type(value) is float else bool(copy == value)
        except Exception:  # a validator may raise anything for input that it does not expect
            return False

    def reduce(value: Any) -> Any:
        data = reduced(plain, value)
        if restores(data, value):
            return data
        serialized = serialize(value)
        return serialized if restores(serialized, value) else data

    return reduce
