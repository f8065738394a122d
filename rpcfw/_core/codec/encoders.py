"""Functions that encode a value as msgpack according to its type annotation."""

# The `projection` package selects the fields, and msgspec encodes them.
# Usually every object has exactly its declared class, which is quick to check. Otherwise the value is reduced to the
# declared fields. If it is not an instance of the declared class, it is validated first, so that an invalid value
# raises an error on the sending side.

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

from rpcfw._core.codec.instances import instance_maker, revealing
from rpcfw._core.codec.models import encode_revealing
from rpcfw._core.codec.problems import mismatch
from rpcfw._core.codec.projection import Projection, Purpose, projection_of, reduced
from rpcfw._core.codec.pydantic_types import holds_messages
from rpcfw._core.codec.structure import SCALARS
from rpcfw._core.codec.walker import same
from rpcfw._core.hints.shape import sort_of
from rpcfw._core.speedups.choice import records

Buffer = bytes | bytearray | memoryview
Encoded = bytes | list[Buffer]
"""One buffer, or a list of buffers to send in order, which avoids copying large payloads."""

LARGE_BYTES = 64 * 1024
"""A bytes argument of at least this size is sent without being copied into the message."""

_UNKNOWN = object()


def checked(declared: Any, purpose: Purpose = Purpose.SEND) -> Callable[[Any], Any]:
    """Return a function that validates and converts a value, unless it is an instance of the declared class."""
    projection = projection_of(declared, purpose)
    if projection.is_open or projection.is_encoded:
        return same
    classes = tuple(cls for cls in projection.predicates if cls not in SCALARS)  # a datetime is also a date

    def check(value: Any) -> Any:
        if type(value) in projection.predicates or isinstance(value, classes):
            return value
        if sort_of(type(value)) and not isinstance(value, tuple) and not holds_messages(declared):
            raise mismatch("a dict" if dict in projection.predicates else "a built-in value", value)
        return instance_maker(declared)(value)

    return check


def encoder_of(
    declared: Any, encode_value: Callable[[Any], bytes], purpose: Purpose
) -> Callable[[Any], bytes]:
    """Return the encoder for a declared type. `encode_value` encodes a value that has no undeclared fields."""
    projection = projection_of(declared, purpose)
    if projection.is_open:
        return encode_value
    predicates, classes = projection.predicates, tuple(projection.predicates)
    only = classes[0] if len(classes) == 1 else None
    predicate = predicates[only] if only is not None else None

    check = checked(declared, purpose)

    def reduce_and_encode(value: Any) -> bytes:
        return encode_value(reduced(projection, check(value)))

    encode_reduced = revealing(reduce_and_encode) if encode_value is encode_revealing else reduce_and_encode

    if only is not None and predicate is None:

        def encode_flat(value: Any) -> bytes:
            return encode_value(value) if type(value) is only else encode_reduced(value)

        return encode_flat

    # the common case of a nested message, such as an order with its lines
    if only is not None and projection.rows is not None:
        get, row = projection.rows

        def encode_with_rows(value: Any) -> bytes:
            if type(value) is only:
                try:
                    rows = get(value)
                except AttributeError:  # the field is not set
                    return encode_value(value)
                if type(rows) is list:
                    for item in rows:
                        if type(item) is not row:
                            return encode_reduced(value)
                    return encode_value(value)
            return encode_reduced(value)

        if records is None:
            return encode_with_rows
        return functools.partial(records.encode_rows, only, get, row, encode_value, encode_reduced)

    if only is not None and predicate is not None:

        def encode_nested(value: Any) -> bytes:
            return encode_value(value) if type(value) is only and predicate(value) else encode_reduced(value)

        return encode_nested

    def encode(value: Any) -> bytes:
        inner = predicates.get(type(value), _UNKNOWN)
        if inner is None or (inner is not _UNKNOWN and inner(value)):  # type: ignore[operator]
            return encode_value(value)
        return encode_reduced(value)

    return encode


def bytes_encoder(encode: Callable[[Any], bytes]) -> Callable[[Any], Encoded]:
    """Return an encoder for `bytes` that does not copy large values."""

    def encode_bytes(value: Any) -> Encoded:
        if type(value) is bytes and len(value) >= LARGE_BYTES:
            return [_binary_head(len(value)), value]
        return encode(value)

    return encode_bytes


def reducer_of(
    fields: Sequence[tuple[str, Any]], purpose: Purpose = Purpose.SEND, *, reveal: bool
) -> Callable[[tuple[Any, ...]], tuple[Any, ...]] | None:
    """Return a function that removes undeclared fields from a call's arguments before they are sent.

    Return None if no argument type contains a class with fields, such as a dataclass. The function does not otherwise
    validate the arguments; the receiver does.
    """
    parts = [
        (place, name, part := projection_of(declared, purpose), _check_of(part))
        for place, (name, declared) in enumerate(fields)
        if purpose.may_change(declared)
    ]
    if not parts:
        return None

    reduce_part = revealing(reduced) if reveal else reduced

    def reduce(values: tuple[Any, ...]) -> tuple[Any, ...]:
        for place, name, part, passes in parts:
            try:
                if passes(values[place]):
                    continue
            except KeyError:  # raised by a descriptor; `reduced` repeats the check
                pass
            values = (*values[:place], reduce_part(part, values[place], f".{name}"), *values[place + 1 :])
        return values

    return reduce


def _check_of(projection: Projection) -> Callable[[Any], object]:
    """Return `projection.passes`, or a faster check from the C extension that returns a true or false value."""
    if records is None or projection.rows is None or len(projection.predicates) != 1:
        return projection.passes
    # `encode_rows` calls `type`, whose result is true, if all objects have their declared classes.
    (cls,) = projection.predicates
    return functools.partial(records.encode_rows, cls, *projection.rows, type, projection.passes)


def vectored(
    names: Sequence[str], encode: Callable[[tuple[Any, ...]], Encoded], encode_value: Callable[[Any], bytes]
) -> Callable[[tuple[Any, ...]], Encoded]:
    """Return a function that encodes the arguments of a call without copying large `bytes` values."""
    # These arguments are placed at the end of the map, so the receiver can also avoid copying the last argument.
    keys = tuple(encode_value(name) for name in names)

    def encode_vectored(values: tuple[Any, ...]) -> Encoded:
        if not any(isinstance(value, bytes) and len(value) >= LARGE_BYTES for value in values):
            return encode(values)
        parts: list[Buffer] = []
        small = b"\xde" + len(values).to_bytes(2, "big")
        for key, value in zip(keys, values, strict=True):
            if isinstance(value, bytes) and len(value) >= LARGE_BYTES:
                parts += [key + _binary_head(len(value)), value]
            else:
                small += key + encode_value(value)
        return [small, *parts]

    return encode_vectored


def _binary_head(size: int) -> bytes:
    return b"\xc6" + size.to_bytes(4, "big")
