"""Creates and caches the `Projection` objects that remove undeclared fields from outgoing values."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Annotated, Any, Literal, get_args, get_origin

import msgspec

from rpcfw._core.codec.array_data import pack_array
from rpcfw._core.codec.instances import narrowing, secret_maker
from rpcfw._core.codec.json_text import unset_remover
from rpcfw._core.codec.models import dump, encoder_with, mode_of_encoded, pack_revealing
from rpcfw._core.codec.problems import PlacedError
from rpcfw._core.codec.projection.collections import Make, fill_array, fill_map, fill_tuple
from rpcfw._core.codec.projection.projection import Everything, Projection, Purpose, always_false, reduced
from rpcfw._core.codec.projection.records import fill_class
from rpcfw._core.codec.projection.stored import fill_datetime, may_need_serializer, restorable
from rpcfw._core.codec.projection.unions import fill_union
from rpcfw._core.codec.pydantic_types import (
    adapter_of,
    holds_secrets,
    is_datetime,
    is_encoded,
    is_secret,
    serializers_of,
    takes_input,
)
from rpcfw._core.codec.serializers import serializer_of
from rpcfw._core.codec.structure import LISTS, SCALARS, bare, is_union, unqualified
from rpcfw._core.custom_types import ArrayType, Conversion, custom_of
from rpcfw._core.custom_types.classes import unwrapped
from rpcfw._core.hints import MAPS, rebuilt
from rpcfw._core.hints.shape import sort_of
from rpcfw._core.references import is_reference

_known: dict[Any, Projection] = {}
_MAX_CACHED = 4096
_encode_revealing = encoder_with(pack_revealing).encode


def projection_of(declared: Any, purpose: Purpose = Purpose.SEND) -> Projection:
    """Return the cached `Projection` for a type, which removes undeclared fields from outgoing values."""
    maker = _Maker()
    made = maker.of(declared, purpose)
    if len(_known) + len(maker.made) > _MAX_CACHED:
        _known.clear()
    _known.update(maker.made)
    return made


class _Maker:
    """Builds the `Projection` objects for a type and its nested types, before they are added to the shared cache."""

    def __init__(self) -> None:
        self.made: dict[Any, Projection] = {}

    def of(self, declared: Any, purpose: Purpose) -> Projection:
        """Return the `Projection` for a type, creating it if necessary.

        For a recursive type, the returned object may not be fully initialized yet.
        """
        declared = unqualified(declared)
        if is_encoded(declared):
            serializer = adapter_of(_without_json_serializers(declared)).serializer
            write = functools.partial(dump, serializer, mode=mode_of_encoded(declared))
            omit = unset_remover(declared)
            return _encoded(narrowing(declared, lambda value: omit(value, write(value))))
        if takes_input(declared):
            purpose = purpose.as_input()
        if serializers_of(declared, is_json=False):
            if purpose is Purpose.SEND:
                return _encoded(serializer_of(declared, _writer))
            if may_need_serializer(declared):
                return _encoded(restorable(declared, self.of(bare(declared), purpose)))
        elif purpose is not Purpose.SEND and serializers_of(declared) and holds_secrets(declared):
            plain = self.of(bare(declared), purpose)  # the serializer for JSON needs the real value
            return _encoded(lambda value: msgspec.Raw(_encode_revealing(reduced(plain, value))))
        declared = bare(declared)
        try:
            known = _known.get((declared, purpose)) or self.made.get((declared, purpose))
        except TypeError:  # not hashable, because the metadata of an Annotated may be any object
            return _fill(Projection(), declared, self, purpose)
        if known is None:
            known = self.made[declared, purpose] = Projection()
            _fill(known, declared, self, purpose)
        return known


def _without_json_serializers(declared: Any) -> Any:
    """Remove the serializers for JSON from a type. In pydantic, they disable its earlier serializers in all modes."""
    if is_union(declared):
        return rebuilt(declared, tuple(map(_without_json_serializers, get_args(declared))))
    inner, notes = unwrapped(declared)
    kept = [note for note in notes if not getattr(note, "when_used", "").startswith("json")]
    return declared if len(kept) == len(notes) else Annotated[(inner, *kept)] if kept else inner


def _writer(declared: Any) -> Callable[[Any], Any]:
    """Return a function that reduces a value of a type. An instance of a class always becomes its fields."""
    part = projection_of(declared)
    return part.reduce if sort_of(get_origin(declared) or declared) else functools.partial(reduced, part)


def _encoded(reduce: Callable[[Any], Any]) -> Projection:
    made = Projection()
    made.is_encoded, made.reduce = True, reduce
    return made


def _fill_custom(made: Projection, custom: Conversion, of: Make, purpose: Purpose) -> None:
    made.is_encoded = True
    made.predicates[custom.cls] = always_false
    wire = of(custom.wire_type, purpose)

    def reduce(value: Any) -> Any:
        try:
            if isinstance(custom, ArrayType):
                return pack_array(custom, value)
            converted = custom.encode(value)
        except ValueError as error:
            raise PlacedError(str(error)) from error
        return reduced(wire, converted)

    made.reduce = reduce


def _fill(made: Projection, declared: Any, maker: _Maker, purpose: Purpose) -> Projection:
    target, arguments = get_origin(declared) or declared, get_args(declared)
    if target in (Any, object):
        made.predicates = Everything()
    elif is_datetime(target) and purpose is Purpose.STORE:
        fill_datetime(made)
    elif target in SCALARS:
        made.predicates.update(dict.fromkeys(SCALARS[target]))
    elif target is Literal:
        made.predicates.update(dict.fromkeys(map(type, arguments)))
    elif custom := custom_of(declared):
        _fill_custom(made, custom, maker.of, purpose)
    elif is_secret(target):
        made.is_encoded, made.predicates[target], made.reduce = True, None, secret_maker(target)
    elif is_union(declared):
        fill_union(made, declared, maker.of, purpose)
    elif target is tuple and arguments and Ellipsis not in arguments:
        fill_tuple(made, arguments, maker.of, purpose)
    elif target is tuple or target in LISTS:
        fill_array(made, arguments, maker.of, purpose)
    elif target in MAPS:
        fill_map(made, arguments, maker.of, purpose)
    elif sort_of(target):
        fill_class(made, declared, maker.of, purpose)
    elif is_reference(target):
        made.reduce = target.encode
    elif isinstance(target, type):
        made.predicates[target] = None
    return made
