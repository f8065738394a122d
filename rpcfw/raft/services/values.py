"""Encodes the values of a replicated service, and handles large ones in parts that do not block the event loop.

Snapshots are encoded in a thread, but msgspec holds the GIL for a whole call. A large collection is therefore handled
in slices, whose msgpack headers are replaced to join or split them. Each value is wrapped in a map `{name: value}`,
so that errors name the attribute.

The garbage collector is off while a member saves its state. Only an attribute that is itself a long dict or list is
encoded in parts, so another large attribute can hold the GIL for longer.
"""

import contextlib
from collections.abc import Callable, Mapping, MutableMapping, MutableSequence, Sequence
from itertools import islice
from typing import Any

import msgspec

from rpcfw._core.codec import ArgumentsPlan, Plan, plan_of_arguments
from rpcfw._core.codec.common.functions import joined
from rpcfw._core.codec.common.raw import ARRAY_32, LIST_HEADS, MAP_32, MAP_HEADS, head_bytes, items_of
from rpcfw._core.hints.shape import REQUIRED
from rpcfw._core.tree import node_of
from rpcfw.middleware.idempotency.digest import digest_of

_PART_BYTES = 256 * 1024
_PART_ITEMS = 2000
MAPS, LISTS = (dict, Mapping, MutableMapping), (list, Sequence, MutableSequence)
EMPTY_MAP = b"\x80"
_MAP_OF_ONE = b"\x81"


def canonical(plan: Plan, value: Any, encoded: bytes) -> bytes:
    """Return the encoding that a value has after decoding, which turns 0 into 0.0 in a `float`, for example."""
    with contextlib.suppress(Exception):
        if (decoded := plan.decode_stored(encoded)) == value:  # otherwise, a validator has changed it
            return joined(plan.encode(decoded))
    return encoded


def _plan(name: str, declared: Any) -> ArgumentsPlan:
    # `names_members=False` is for format 1, which stores untagged unions without the names of their members.
    return plan_of_arguments(
        "state", [(name, declared, REQUIRED)], REQUIRED, stored=True, names_members=False
    )


def encode(name: str, declared: Any, value: Any) -> msgspec.Raw:
    """Encode an attribute. Raises `ValueError` with the location of an invalid value."""
    plan = _plan(name, declared)
    try:
        encoded = joined(plan.encode((value,)))
    except Exception as error:
        raise ValueError(str(plan.encoding_error(error, (value,)))) from error
    return msgspec.Raw(memoryview(encoded)[len(_MAP_OF_ONE) + len(msgspec.msgpack.encode(name)) :])


def encode_in_parts(name: str, declared: Any, value: Any) -> msgspec.Raw:
    """Encode an attribute in short steps, between which another thread can run."""
    if not _is_plain_collection(declared, value) or len(value) <= _PART_ITEMS:
        return encode(name, declared, value)
    is_dict = isinstance(value, dict)
    items = iter(value.items() if is_dict else value)
    whole = bytearray((MAP_32 if is_dict else ARRAY_32) + len(value).to_bytes(4))
    try:
        while part := value.__class__(islice(items, _PART_ITEMS)):
            view = memoryview(encode(name, declared, part))
            whole += view[head_bytes(view) :]
    except ValueError:
        return encode(name, declared, value)  # this error has the position in the whole value
    return msgspec.Raw(whole)


def discard(declared: object, decoded: Any) -> None:
    """Free a decoded attribute item by item, because no other thread can run while one object is freed."""
    if _is_plain_collection(declared, decoded):
        remove = decoded.popitem if isinstance(decoded, dict) else decoded.pop
        while decoded:
            remove()


def _is_plain_collection(declared: object, value: object) -> bool:
    node = node_of(declared)
    if node.wrapped:  # its metadata may apply to the whole collection
        return False
    return (type(value) is dict and node.cls in MAPS) or (type(value) is list and node.cls in LISTS)


def decode(name: str, declared: Any, encoded: Any) -> Any:
    """Decode an attribute. Raises `ValueError` with the location of an invalid value."""
    plan = _plan(name, declared)
    data = b"".join((_MAP_OF_ONE, msgspec.msgpack.encode(name), encoded))
    try:
        return plan.decode_stored(data)[0]
    except Exception as error:
        raise ValueError(str(plan.decoding_error(error, data))) from error


def decode_in_parts(
    name: str, declared: Any, encoded: Any, decode: Callable[[str, Any, Any], Any] = decode
) -> Any:
    """Decode an attribute in short steps, between which another thread can run. `decode` decodes each part."""
    node = node_of(declared)
    kind = None if node.wrapped else node.cls  # its metadata may constrain the whole collection
    view = memoryview(encoded)
    is_map = view[0] in MAP_HEADS
    is_list = view[0] in LIST_HEADS
    if len(view) <= _PART_BYTES or not ((is_map and kind in MAPS) or (is_list and kind in LISTS)):
        return decode(name, declared, view)
    types = node.arguments or (Any, Any)
    width = 2 if is_map else 1
    items = items_of(view, width)
    whole: Any = {} if is_map else []
    start, count = 0, 1
    while part := items[start : start + count * width]:
        size = sum(map(len, part))
        if size > _PART_BYTES and count > 1:
            count //= 2
            continue
        if size > _PART_BYTES:
            # A single item is too large, so split the item itself.
            item = decode_in_parts(name, types[-1], part[-1], decode)
            decoded = {decode(name, types[0], part[0]): item} if is_map else [item]
        else:
            head = (MAP_32 if is_map else ARRAY_32) + (len(part) // width).to_bytes(4)
            decoded = decode(name, declared, head + b"".join(part))
        if is_map:
            whole.update(decoded)
        else:
            whole.extend(decoded)
        # Free the encoded items gradually too.
        items[start : start + len(part)] = [None] * len(part)
        start += len(part)
        # Aim a little below the size limit with the next part, and at most double the number of items.
        count = max(1, min(2 * count, count * _PART_BYTES // (size + size // 8)))
    return whole


def comparable(declared: Any, values: list[Any]) -> bytes:
    """Encode values of one type so that equal values have equal bytes."""
    try:
        # One version of the service may store 0 in a float field, and the next version 0.0. The values are equal, but
        # their encodings would differ.
        if declared is float:
            values = [*map(float, values)]
        return joined(_plan("values", list[declared]).encode((values,)))
    except Exception:  # such as an integer beyond 64 bits
        return digest_of((values,))
