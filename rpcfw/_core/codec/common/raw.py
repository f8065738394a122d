"""Splits an encoded msgpack map or array into its encoded items, without decoding them."""

from typing import Any

import msgspec

MAP_HEADS = frozenset((*range(0x80, 0x90), 0xDE, 0xDF))
LIST_HEADS = frozenset((*range(0x90, 0xA0), 0xDC, 0xDD))
"""The bytes with which a msgpack map or array can start."""
MAP_32, ARRAY_32 = b"\xdf", b"\xdd"
"""The first byte of a msgpack map or array whose length follows in four bytes."""
_COPY_BYTES = 256 * 1024
"""The most that is copied in one step, during which no other thread can run."""

decode_names = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode
_decode_items = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


def head_bytes(view: memoryview) -> int:
    """Return the size of the header of a msgpack map or array."""
    # Below 0xA0, the first byte includes the length. 0xDC and 0xDE have a 16-bit length, and 0xDD and 0xDF a 32-bit
    # one.
    if view[0] < 0xA0:
        return 1
    return 5 if view[0] & 1 else 3


def items_of(view: memoryview, width: int) -> list[Any]:
    """Return the encoded items of a msgpack array, or the alternating keys and values of a map.

    `width` is the number of values in each entry: 1 for an array, and 2 for a map.
    """
    head = head_bytes(view)
    count = view[0] & 0xF if head == 1 else int.from_bytes(view[1:head])
    array = bytearray(ARRAY_32 + (count * width).to_bytes(4))
    for start in range(head, len(view), _COPY_BYTES):
        array += view[start : start + _COPY_BYTES]
    return _decode_items(array)
