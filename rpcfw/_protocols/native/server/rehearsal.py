"""Finds out what a client would receive, without sending anything: the remote objects in a result, and its errors."""

from __future__ import annotations

import contextlib
from typing import Any, get_args, get_origin

import msgspec

from rpcfw._core.codec import Encoded, MessageError
from rpcfw._core.codec.pydantic_types import (
    holds_encoded,
    holds_validators,
    is_open,
    nested_types,
    wire_types,
)
from rpcfw._core.codec.structure import remembered, shape_of
from rpcfw._core.custom_types import custom_of
from rpcfw._core.hints.shape import sort_of
from rpcfw._core.interface import spec_of
from rpcfw._core.method_codec import MethodCodec
from rpcfw._core.references import current_scope
from rpcfw._core.snapshot import Found
from rpcfw._protocols.dispatcher.result_error import result_error

_Message = dict[Any, msgspec.Raw] | list[msgspec.Raw]


class Rehearsal:
    """A `ReferenceScope` that checks the objects in a result without giving the peer access to them."""

    def __init__(self) -> None:
        self.found: dict[str, tuple[Any, type]] = {}

    def export(self, target: Any, interface: type) -> str:
        for method in spec_of(interface).methods.values():
            if not hasattr(target, method.attribute):
                raise MessageError(f"{type(target).__name__} does not implement {method.path}")
        self.found[token := str(id(target))] = target, interface
        return token

    def resolve(self, token: str, interface: type) -> Any:
        return self.found[token][0] if token in self.found else self


def remote_objects(codec: MethodCodec, found: Found, result: Any) -> Found:
    """Return the objects that a result or item passes by reference, out of those that implement an interface."""
    declared, found = codec.spec.result, [each for each in found if isinstance(each[1], type)]
    certain = [each for each in found if not _may_be_value(each[0], declared)]
    if len(certain) == len(found) or _has_serializers(declared) or not _needs_decoding(declared):
        return certain
    scope = current_scope.set(rehearsal := Rehearsal())
    with contextlib.suppress(Exception):  # the reply reports it
        (codec.items_out or codec.result).encode(result)
    current_scope.reset(scope)
    return [*certain, *rehearsal.found.values()]


@remembered
def _has_serializers(declared: Any) -> bool:
    for part in nested_types(declared):
        own = getattr(part, "__pydantic_decorators__", None)
        if holds_encoded(part) or (own and (own.field_serializers or own.model_serializers)):
            return True
    return False


def _may_be_value(target: Any, declared: Any) -> bool:
    """Return whether an object also fits a part of a type that is sent by value. Only the encoder can tell."""
    has_any, messages = _value_parts(declared)
    return bool(has_any and sort_of(type(target))) or any(names.issubset(dir(target)) for names in messages)


@remembered
def _value_parts(declared: Any) -> tuple[bool, list[set[str]]]:
    """Return whether a type contains `Any`, and the required attributes of each message class in it."""
    parts = [*nested_types(declared)]
    shapes = [shape_of(part) for part in parts if sort_of(get_origin(part) or part)]
    required = [
        [field for field in shape.fields if not field.may_be_absent] or shape.fields for shape in shapes
    ]
    return any(map(is_open, parts)), [{field.attribute for field in fields} for fields in required]


@remembered
def _needs_decoding(declared: Any) -> bool:
    """Return whether decoding a type can find more errors than encoding it, without running the user's code."""
    return not (
        declared is bytes or custom_of(declared) or holds_validators(declared) or wire_types(declared)
    )


@remembered
def _outline(declared: Any) -> Any:
    """Return a type that only requires a message in each place of a list or dict of them, or else `Any`."""
    origin = get_origin(declared)
    item = get_args(declared)[-1] if origin in (list, dict) and get_args(declared) else Any
    if (
        sort_of(item) not in ("model", "dataclass")
        or custom_of(item)
        or _has_serializers(item)
        or shape_of(item).is_wrapper
    ):
        return Any
    return list[_Message] if origin is list else dict[Any, _Message]


def check_fields(codec: MethodCodec, source: Any, body: Encoded) -> None:
    """Raise RpcError if the client would reject a result or item. The encoder only checks the classes of messages."""
    is_whole = _needs_decoding(codec.spec.result) or (codec.items_out and codec.spec.result is bytes)
    if not is_whole and _outline(codec.spec.result) is Any:
        return
    plan, data = codec.items_out or codec.result, body if isinstance(body, bytes) else b"".join(body)
    data = data if codec.items_out is None else b"\x91" + data  # items are decoded in batches
    scope = current_scope.set(Rehearsal())
    try:
        if is_whole:
            plan.decode_stored(data)
        else:
            msgspec.msgpack.decode(data[1:] if codec.items_out else data, type=_outline(codec.spec.result))
    except Exception as error:
        raise result_error(codec, source, plan.decoding_error(error, data)) from None
    finally:
        current_scope.reset(scope)
