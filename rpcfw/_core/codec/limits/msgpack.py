"""Checks a msgpack message against the limits before it is decoded.

A short message can need a lot of memory once it is decoded. Its *price* is an estimate of that memory in bytes.
`bounds` has the limits, and the `CostModel` of a type has its prices.
"""

import functools
import re
import sys

import msgspec

from rpcfw._core.codec.common.functions import Buffer, Convert
from rpcfw._core.codec.limits.bounds import (
    GUARDED_BYTES,
    LIMITS,
    MIN_DECODED_BYTES,
    MessageCounts,
    check_counts,
    check_free_memory,
    check_price,
    may_exceed,
    unchecked_bytes,
)
from rpcfw._core.codec.limits.costs import CostModel
from rpcfw._core.speedups.choice import records

_INT_BYTES = 48
_NEW_INTS = bytes(range(0xE0, 0xFB))
"""The integers from -32 to -6. They are the only one-byte scalars that need memory, as CPython caches -5 to 256."""
_UINT8 = b"\xcc"
"""The first byte of the integers from 128 to 255, whose second byte may look like one of `_NEW_INTS`."""
_CONTAINER_HEADS = bytes([*range(0x80, 0xA0), 0xDC, 0xDD, 0xDE, 0xDF])
"""The first bytes of fixmap and fixarray, and of array 16, array 32, map 16 and map 32."""

decode_untyped: Convert = msgspec.msgpack.Decoder(ext_hook=lambda code, data: None).decode
"""Decodes a message as built-in data, to inspect its structure. Unknown extension values become None."""


def guarding_small(model: CostModel, decode: Convert) -> Convert:
    """Wrap a decoder so that it checks the messages of up to `GUARDED_BYTES`.

    Messages this small can only exceed a limit if their items are expensive, such as models with many defaults. For
    other types, the decoder is returned unchanged.
    """
    return _guarded(model, decode, range(unchecked_bytes(model) + 1, GUARDED_BYTES + 1))


def guarding_large(model: CostModel, decode: Convert) -> Convert:
    """Wrap a decoder so that it checks the messages of more than `GUARDED_BYTES`, if they can exceed a limit."""
    if model.per_container or model.enums:
        return _guarded(model, decode, range(GUARDED_BYTES + 1, sys.maxsize))
    if per_value := max(model.per_value, _INT_BYTES if model.has_ints else 0):  # as for `list[float]`
        return _guarded(model, decode, range(MIN_DECODED_BYTES // per_value + 1, sys.maxsize))
    return decode


def _guarded(model: CostModel, decode: Convert, checked_sizes: range) -> Convert:
    least, end = checked_sizes.start, checked_sizes.stop  # `in` is slower than two comparisons

    def decode_guarded(data: Buffer) -> object:
        if least <= len(data) < end:
            check_msgpack(model, data)
        return decode(data)

    return decode_guarded if checked_sizes else decode


def check_msgpack(model: CostModel, data: Buffer) -> None:
    """Raise LimitError if a msgpack message exceeds a limit."""
    if records is None:  # one copy for all the steps that need `bytes` in pure Python
        data = bytes(data)
    size = len(data)
    # Integers have no price, because the size of the message limits their memory. But `_NEW_INTS` expand the most, from
    # one byte to a whole object, so a 16 MiB list of -10 needs hundreds of MiB. Check that this much memory is free.
    if model.has_ints and size * _INT_BYTES > MIN_DECODED_BYTES:
        new_ints = _occurrences(data, _NEW_INTS) - _occurrences(data, _UINT8)
        if new_ints * _INT_BYTES > MIN_DECODED_BYTES:
            check_free_memory(min(new_ints, count_msgpack(data).values) * _INT_BYTES)
    # Some enums create a new member for each unknown number. An unknown number starts with a byte that is not in
    # `_known_numbers`, so the count of those other bytes is an upper bound on the new members.
    unknown = size - _occurrences(data, _known_numbers(model)) if model.enums else 0
    # Counting the bytes that could start a container is much faster than parsing the message.
    possible_containers = container_heads(data) if model.per_container else 0
    if not may_exceed(model, MessageCounts(possible_containers, size), unknown):
        return
    counts = count_msgpack(data)
    check_counts(model, counts, "lists and maps")
    if may_exceed(model, counts, unknown):
        check_price(model, counts, lambda: decode_untyped(data), _recount, is_json=False)


def _occurrences_in_python(data: Buffer, some: bytes) -> int:
    if len(some) == 1:
        return bytes(data).count(some)
    return len(data) - len(bytes(data).translate(None, some))


_occurrences = records.occurrences if records else _occurrences_in_python


def container_heads(data: Buffer) -> int:
    """Return the number of bytes in a message that could start a list or a map."""
    return _occurrences(data, _CONTAINER_HEADS)


def _recount(value: object) -> MessageCounts:
    return count_msgpack(msgspec.msgpack.encode(value))


@functools.lru_cache(maxsize=4096)
def _known_numbers(model: CostModel) -> bytes:
    """Return the one-byte integers that every enum of a type knows. An unknown number starts with another byte."""
    return bytes(n for n in range(128) if all(n in cls._value2member_map_ for cls in model.enums))


@functools.cache
def _scalars_pattern() -> re.Pattern[bytes]:
    """Return a regular expression that matches consecutive msgpack scalars, so that they can be skipped quickly."""
    # The regex does not match strings or binary values longer than 15 bytes (31 for fixstr). The caller must skip them.
    one_of = "[{}]".format
    # The alternatives are one-byte values, values of a fixed size, fixstr, and short values with a length field.
    kinds = [one_of(r"\x00-\x7f\xe0-\xff\xc0\xc2\xc3") + "++"]
    kinds += [one_of(_escaped(heads)) + f".{{{size}}}" for heads, size in _FIXED_SIZE.items()]
    kinds += [_escaped(bytes((0xA0 | size,))) + f".{{{size}}}" for size in range(32)]
    for heads_of, (width, extra) in _LENGTH_PREFIXED.items():
        short = (_escaped(size.to_bytes(width, "big")) + f".{{{size + extra}}}" for size in range(16))
        kinds.append(f"{one_of(_escaped(heads_of))}(?:{'|'.join(short)})")
    return re.compile(f"(?:{'|'.join(kinds)})++".encode(), re.DOTALL)


def _escaped(data: bytes) -> str:
    return "".join(f"\\x{byte:02x}" for byte in data)


_FIXED_SIZE = {
    b"\xcc\xd0": 1, b"\xcd\xd1\xd4": 2, b"\xd5": 3, b"\xca\xce\xd2": 4, b"\xd6": 5, b"\xcb\xcf\xd3": 8, b"\xd7": 9,
    b"\xd8": 17,
}  # fmt: skip
"""First bytes of numbers and small extensions, with the number of bytes that follow."""
_LENGTH_PREFIXED = {
    b"\xc4\xd9": (1, 0), b"\xc5\xda": (2, 0), b"\xc6\xdb": (4, 0), b"\xc7": (1, 1), b"\xc8": (2, 1), b"\xc9": (4, 1)
}  # fmt: skip
"""First bytes of strings, binary values and extensions, with the length field's size and any extra bytes."""
_LENGTH_PREFIXED_BY_HEAD = {head: sizes for heads, sizes in _LENGTH_PREFIXED.items() for head in heads}


def count_msgpack(data: Buffer, max_containers: int | None = None) -> MessageCounts:
    """Return the counts of a msgpack message. Counting stops once the containers exceed a limit.

    Malformed messages are left for the decoder to reject.
    """
    count = records.msgpack_counts if records else _count_in_python
    return MessageCounts(*count(data, max_containers or LIMITS.most_containers))


def _count_in_python(data: Buffer, max_containers: int) -> tuple[int, int]:
    position = containers = values = 0
    size = len(data)
    match_scalars = _scalars_pattern().match
    while position < size and containers <= max_containers:
        if scalars := match_scalars(data, position):
            position = scalars.end()
            continue
        head = data[position]
        if head in _LENGTH_PREFIXED_BY_HEAD:
            width, extra = _LENGTH_PREFIXED_BY_HEAD[head]
            length = int.from_bytes(data[position + 1 : position + 1 + width], "big")
            position += 1 + width + extra + length
        elif head in _CONTAINER_HEADS:
            if head < 0xA0:  # fixmap and fixarray have their size in the low four bits
                width = 0
            elif head in (0xDC, 0xDE):  # array 16 and map 16
                width = 2
            else:
                width = 4
            position += 1 + width
            values += int.from_bytes(data[position - width : position], "big") if width else head & 0x0F
            containers += 1
        else:
            break
    return containers, values
