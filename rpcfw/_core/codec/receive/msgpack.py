"""Puts together the steps that decode a msgpack message: limits, the C extension, unset fields and msgspec.

A field of a pydantic model is *unset* if it is not in the sender's `model_fields_set`. Its name then has a *mark*; see
`common.marks`. A `Node` is a parsed type annotation; see `rpcfw._core.tree`.
"""

import contextlib
import functools
import graphlib
from typing import NamedTuple

import msgspec

from rpcfw._core.codec.common.arrays import receiving_arrays
from rpcfw._core.codec.common.core_schemas import schema_of
from rpcfw._core.codec.common.functions import Buffer, Convert, on_first_use, then
from rpcfw._core.codec.common.marks import expose_marks, find_mark, without_marks
from rpcfw._core.codec.common.packing import encode_value
from rpcfw._core.codec.limits.costs import cost_model
from rpcfw._core.codec.limits.depth import guarding_depth
from rpcfw._core.codec.limits.msgpack import guarding_large, guarding_small
from rpcfw._core.codec.limits.protobuf import counting_messages
from rpcfw._core.codec.receive.compiled import quick_decoder
from rpcfw._core.codec.receive.defaults import DefaultsMap, ModelDefaults
from rpcfw._core.codec.receive.explanations import explain_decoding
from rpcfw._core.codec.receive.models import BUILT_IN, MARKED, validator_of
from rpcfw._core.codec.receive.targets import decoder_of, is_substituted
from rpcfw._core.speedups.choice import records
from rpcfw._core.tree import (
    Anything,
    Custom,
    Entries,
    Foreign,
    Items,
    Model,
    Node,
    PydanticClass,
    Reach,
    Record,
    Union,
)
from rpcfw._core.tree.paths import nodes_at
from rpcfw._core.tree.traits import holds_secrets, is_array


class Decoders(NamedTuple):
    """The decoders of a type.

    Attributes:
        any_size: Decodes any message that is within the limits.
        small: A faster function for messages of up to `GUARDED_BYTES`.
        unlimited: Decodes stored data, to which no limit applies.
    """

    any_size: Convert
    small: Convert
    unlimited: Convert


def decoders_of(node: Node, *, is_arguments: bool = False) -> Decoders:
    """Return the decoders of a type. `is_arguments` says that it is the Struct for the arguments of a method."""
    if isinstance(node, Model) and not node.wrapped:  # a direct call of the validator is faster than a hook
        decode = then(msgspec.msgpack.Decoder().decode, validator_of(node))
    else:
        decode = decoder_of(node, BUILT_IN)
    if node.holds(Model):
        decode = _with_unset_fields(node, decode, is_arguments)

    def with_outer_steps(inner: Convert) -> Convert:
        quick = quick_decoder(node, inner, is_arguments=is_arguments)
        return _without_values_in_errors(node, quick) if holds_secrets(node) else quick

    costs = cost_model(node)
    # A small message passes through the C decoder, then the limits, and then `decode`. If the C decoder succeeds, the
    # limits are skipped: that decoder requires every field, so defaults cannot make the result large. A large message
    # is always checked first.
    decode_within_limits = counting_messages(node, guarding_small(costs, decode))
    if node.holds(_takes_any_structure) or _is_recursive(node):
        decode_within_limits = guarding_depth(decode_within_limits)
    small = with_outer_steps(decode_within_limits)
    any_size = guarding_large(costs, small)
    if node.holds(is_array):
        any_size = receiving_arrays(any_size)
    # If the type needs no limits, the guards have returned `decode` itself, so `small` can also decode stored data.
    return Decoders(any_size, small, small if decode_within_limits is decode else with_outer_steps(decode))


def _is_recursive(node: Node) -> bool:
    """Return whether a type or one of its parts contains itself."""
    try:
        graphlib.TopologicalSorter({part: part.children for part in node.walk()}).prepare()
    except graphlib.CycleError:
        return True
    return False


def _takes_any_structure(node: Node) -> bool:
    """Return whether msgspec decodes the data for a type without checking its structure."""
    return (
        isinstance(node, Anything | PydanticClass | Foreign | Custom) or node.is_alias or is_substituted(node)
    )


def _with_unset_fields(node: Node, decode: Convert, is_arguments: bool) -> Convert:
    """Wrap a decoder so that decoded pydantic models have the same `model_fields_set` as on the sender."""
    decode_marked = on_first_use(lambda: decoder_of(node, MARKED))
    # A *pruned* message is one whose unset fields have been removed. Its errors must match those of `decode_marked`,
    # which uses msgspec. For a model, `decode` calls pydantic directly and words errors differently, so a pruned model
    # needs its own msgspec decoder.
    decode_pruned = decoder_of(node, BUILT_IN) if isinstance(node, Model) else decode
    has_other_maps = any(map(_has_other_maps, node.children if is_arguments else [node]))
    defaults = functools.cache(lambda: _defaults_map(node, {}))  # reading a default may run a serializer

    def decode_any(data: Buffer) -> object:
        if not find_mark(data):
            return decode(data)
        # The fast path: the C extension, `records`, removes the unset fields if all of them have their defaults.
        if records and (known := defaults()) and (pruned := records.without_defaults(known, bytes(data))):
            return decode_pruned(pruned)
        if (exposed := expose_marks(bytes(data))) is None:
            return decode(data)
        if has_other_maps:  # the sender may have a model where the receiver declares something else
            exposed = encode_value(without_marks(msgspec.msgpack.decode(exposed), list(nodes_at(node))))
        return decode_marked(exposed)

    return decode_any


def _has_other_maps(node: Node) -> bool:
    """Return whether a type contains a dict, a dataclass or another map, outside of pydantic classes."""
    return any(
        isinstance(part, Anything | Entries | Record) and not isinstance(part, PydanticClass)
        for part in node.walk(Reach.OUTSIDE_CLASSES)
    )


def _defaults_map(node: Node, known: dict[Node, DefaultsMap]) -> DefaultsMap | None:
    """Return the places of a type's unset fields for the C extension. `known` has the classes visited so far."""
    if node.is_alias or is_substituted(node):
        return None
    match node.bare:
        case Model() as model:
            # A model with unresolved annotations has no schema. That is only an error once such a model is received.
            with contextlib.suppress(Exception):
                return ModelDefaults(schema_of(model)).root
        case Union(members=[member]):
            return _defaults_map(member, known)
        case Items(item=item) if node.cls is list:
            return DefaultsMap(_defaults_map(item, known), None, [])
        case Entries(value=value):
            return DefaultsMap(None, _defaults_map(value, known), [])
        case Record(class_kind="struct" | "dataclass") as record:
            if record not in known:
                known[record] = DefaultsMap(None, None, [])
                for field in record.fields:
                    if inner := _defaults_map(field.node, known):
                        known[record].fields.append((field.name.encode(), (), inner))
            return known[record]
    return None


def _without_values_in_errors(node: Node, decode: Convert) -> Convert:
    """Wrap a decoder to keep secrets out of its errors, because msgspec and pydantic errors quote the input."""

    def decode_quietly(data: Buffer) -> object:
        try:
            return decode(data)
        except Exception as error:
            problem = explain_decoding(error, data, decode, node).without_value()
        try:
            raise problem  # outside of the handler, so that it has no context
        finally:
            del problem  # its traceback refers to this frame

    return decode_quietly
