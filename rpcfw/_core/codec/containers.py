"""Protection against small messages that would use a huge amount of memory when decoded."""

# Each format checks a message in up to three steps, and stops when one proves it harmless: its size, the number of its
# containers and values, and its price according to `costs`. This module has the limits, and the steps for msgpack.

from __future__ import annotations

import dataclasses
import functools
import itertools
import re
from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from rpcfw._core.codec.limits.costs import CostModel, cost_model
from rpcfw._core.codec.limits.free_memory import free_bytes

GUARDED_BYTES = 64 * 1024
"""Smaller messages are not counted, as they cannot hold more than 65,536 containers or values."""
MIN_DECODED_BYTES = 64 << 20
"""The lowest limit that can be set. A message that cannot exceed it needs no check."""
_DECODED_BYTES, _CONTAINERS, _VALUES = 256 << 20, 250_000, 500_000
_UNTYPED_VALUE_BYTES = 40
_INT_BYTES = 48
_NEW_INTS = bytes(range(0xE0, 0xFB))
"""The integers from -32 to -6. Each takes one byte in msgpack and becomes a new object, which no other value does."""
_UINT8 = 0xCC
"""The first byte of the integers from 128 to 255, whose second byte may look like one of `_NEW_INTS`."""

Decode = Callable[[Any], Any]
Counts = tuple[int, int]
"""The number of containers and of values in a message."""


@dataclasses.dataclass(slots=True)
class _MessageLimits:
    max_containers: int = _CONTAINERS
    max_values: int = _VALUES
    max_decoded_bytes: int | None = None

    @property
    def decoded_bytes(self) -> int:
        """The limit on the price of a message. By default, it grows with the other two."""
        growth = max(1, self.max_containers / _CONTAINERS, self.max_values / _VALUES)
        return self.max_decoded_bytes or int(_DECODED_BYTES * growth)


LIMITS = _MessageLimits()
"""The limits of this process. Codecs are shared by all servers and clients, so the limits are too."""

_CONTAINER_HEADS = bytes([*range(0x80, 0xA0), 0xDC, 0xDD, 0xDE, 0xDF])
decode_untyped: Decode = msgspec.msgpack.Decoder(ext_hook=lambda code, data: None).decode


class ContainersError(ValueError):
    """Raised when a message exceeds one of the limits."""


def set_message_limits(
    *, max_values: int | None = None, max_containers: int | None = None, max_decoded_bytes: int | None = None
) -> None:
    """Set how much a message may contain, for all servers and clients in this process.

    The limits protect against small messages that use a lot of memory when they are decoded.

    Args:
        max_values: the maximum number of values in a message that contains pydantic models. The default is 500,000.
        max_containers: the maximum number of lists, maps and objects in a message. The default is 250,000.
        max_decoded_bytes: the maximum estimated memory for the objects of a message. The default is 256 MiB, and
            grows in proportion if you raise one of the other limits.

    Raises:
        ValueError: a limit is not an integer, a count is below 65,536, or `max_decoded_bytes` is below 64 MiB.

    Example:
        ```python
        rpcfw.set_message_limits(max_values=2_000_000)
        ```
    """
    given = {
        "max_values": max_values,
        "max_containers": max_containers,
        "max_decoded_bytes": max_decoded_bytes,
    }
    for name, limit in given.items():
        least = MIN_DECODED_BYTES if name == "max_decoded_bytes" else GUARDED_BYTES
        if limit is not None and (type(limit) is not int or limit < least):
            raise ValueError(f"{name} must be an integer of at least {least:,}, got {limit!r}")
    for name, limit in given.items():
        setattr(LIMITS, name, limit or getattr(LIMITS, name))


def unchecked_bytes(model: CostModel) -> int:
    """Return a size of at most `GUARDED_BYTES` up to which no message of a type can exceed a limit."""
    size = GUARDED_BYTES
    while model.at_most(size, size) > MIN_DECODED_BYTES:
        size = size * 3 // 4
    return size


def is_too_expensive(price: int) -> bool:
    """Return whether a price exceeds the limit or the free memory."""
    return price > MIN_DECODED_BYTES and (price > LIMITS.decoded_bytes or price > free_bytes())


def check_prices(prices: Iterable[int]) -> None:
    """Raise ContainersError as soon as the sum of some prices exceeds the limit, or if it exceeds the free memory."""
    limit, total = LIMITS.decoded_bytes, 0
    for total in itertools.accumulate(prices):
        if total > limit:
            raise ContainersError(
                f"decoding the message could use more than {limit:,} bytes of memory; send the data as a stream, or "
                "call rpcfw.set_message_limits(max_decoded_bytes=...)"
            )
    _check_free_memory(total)


def _check_free_memory(price: int) -> None:
    if price > MIN_DECODED_BYTES and price > free_bytes():  # other calls may still hold their messages
        raise ContainersError(
            f"the message is within max_decoded_bytes, but decoding it could use {price:,} bytes, which is more than "
            "the free memory; try again later, or send the data as a stream"
        )


def check_values(model: CostModel, values: int) -> None:
    """Raise ContainersError if pydantic would validate too many values."""
    if model.has_models and values > LIMITS.max_values:
        raise ContainersError(
            f"the message contains more than {LIMITS.max_values:,} values, which is the limit for pydantic models; "
            "use dataclasses, send the data as a stream, or call rpcfw.set_message_limits(max_values=...)"
        )


def check_price(
    model: CostModel,
    data: bytes,
    counts: Counts,
    decode: Decode,
    recount: Callable[[Any], Counts],
) -> None:
    """Raise ContainersError if the price of a msgpack or JSON message exceeds the limit.

    Args:
        model: The costs of the declared type.
        data: The message.
        counts: The counts of the message.
        decode: Decodes the message without a type.
        recount: Returns the same counts for the result of `decode`.
    """
    if is_too_expensive(model.at_most(*counts)):
        check_prices([counts[1] * _UNTYPED_VALUE_BYTES])
        message = decode(data)

        def prices() -> Iterable[int]:
            yield from model.prices(message)
            # If a map repeats a key, only the last value is left. The typed decoder would create all of them.
            containers, values = recount(message)
            yield model.at_most(counts[0] - containers, counts[1] - values)
            # Each enclosing union retries the hidden values.
            if model.branches > 1 and counts[0] > containers:
                yield model.at_most(*counts)

        check_prices(prices())


def guarded(declared: Any, decode: Decode, *, small: bool = False) -> Decode:
    """Return a msgpack decoder that raises ContainersError if a message exceeds a limit, or `decode` if none can.

    With `small`, it checks only the messages of up to `GUARDED_BYTES`, and otherwise only the larger ones.
    """
    model = cost_model(declared)
    low, high = (unchecked_bytes(model), GUARDED_BYTES) if small else (GUARDED_BYTES, 1 << 62)
    per_value = max(model.per_value, _INT_BYTES * (model.has_ints and not small))
    if not (small or model.per_container or model.enums) and per_value:  # a flat list of floats, say
        low = MIN_DECODED_BYTES // per_value
    if low == high or not (model.per_container or per_value or model.enums):
        return decode

    def decode_guarded(data: bytes | bytearray | memoryview) -> Any:
        if low < len(data) <= high:
            check_msgpack(model, bytes(data))
        return decode(data)

    return decode_guarded


def check_msgpack(model: CostModel, data: bytes) -> None:
    """Raise ContainersError if a msgpack message exceeds a limit."""
    size = len(data)
    suspects = size - len(data.translate(None, _CONTAINER_HEADS))  # much faster than counting
    if model.has_ints and size * _INT_BYTES > MIN_DECODED_BYTES:
        new_ints = size - len(data.translate(None, _NEW_INTS)) - data.count(_UINT8)
        if new_ints * _INT_BYTES > MIN_DECODED_BYTES:
            _check_free_memory(min(new_ints, check_containers(data)[1]) * _INT_BYTES)
    unknown = len(data.translate(None, _known_numbers(model))) if model.enums else 0
    if (
        (model.per_container and suspects > LIMITS.max_containers)
        or (model.has_models and size > LIMITS.max_values)
        or is_too_expensive(model.at_most(suspects, size, unknown))
    ):
        counts = check_containers(data)
        check_values(model, counts[1])
        if is_too_expensive(model.at_most(*counts, unknown)):
            check_price(model, data, counts, decode_untyped, _recount)


def _recount(value: Any) -> Counts:
    return check_containers(msgspec.msgpack.encode(value))


@functools.lru_cache(maxsize=4096)
def _known_numbers(model: CostModel) -> bytes:
    """Return the one-byte integers that every enum of a type knows. An unknown number starts with another byte."""
    return bytes(n for n in range(128) if all(n in cls._value2member_map_ for cls in model.enums))


def check_containers(data: bytes | bytearray | memoryview, limit: int | None = None) -> Counts:
    """Return the counts of a msgpack message. Raises ContainersError if it has more than `limit` containers."""
    fix = ", or call rpcfw.set_message_limits(max_containers=...)" if limit is None else ""
    limit = LIMITS.max_containers if limit is None else limit
    counts = _count(bytes(data), limit)
    if counts[0] > limit:
        raise ContainersError(
            f"the message contains more than {limit:,} lists and maps; send the data as a stream{fix}"
        )
    return counts


@functools.cache
def _runs() -> re.Pattern[bytes]:
    """Return a regular expression that matches consecutive msgpack scalars, so that they can be skipped quickly."""
    # The regex does not match strings or binary values longer than 15 bytes (31 for fixstr). The caller must skip them.
    one_of = "[{}]".format
    kinds = [one_of(r"\x00-\x7f\xe0-\xff\xc0\xc2\xc3") + "++"]
    kinds += [one_of(_escaped(heads)) + f".{{{size}}}" for heads, size in _FIXED.items()]
    kinds += [_escaped(bytes((0xA0 | size,))) + f".{{{size}}}" for size in range(32)]
    for heads_of, (width, extra) in _COUNTED.items():
        short = (_escaped(size.to_bytes(width, "big")) + f".{{{size + extra}}}" for size in range(16))
        kinds.append(f"{one_of(_escaped(heads_of))}(?:{'|'.join(short)})")
    return re.compile(f"(?:{'|'.join(kinds)})++".encode(), re.DOTALL)


def _escaped(data: bytes) -> str:
    return "".join(f"\\x{byte:02x}" for byte in data)


_FIXED = {
    b"\xcc\xd0": 1, b"\xcd\xd1\xd4": 2, b"\xd5": 3, b"\xca\xce\xd2": 4, b"\xd6": 5, b"\xcb\xcf\xd3": 8, b"\xd7": 9,
    b"\xd8": 17,
}  # fmt: skip
"""First bytes of numbers and small extensions, with the number of bytes that follow."""
_COUNTED = {
    b"\xc4\xd9": (1, 0), b"\xc5\xda": (2, 0), b"\xc6\xdb": (4, 0), b"\xc7": (1, 1), b"\xc8": (2, 1), b"\xc9": (4, 1)
}  # fmt: skip
"""First bytes of strings, binary values and extensions, with the length field's size and any extra bytes."""
_SIZES = {head: sizes for heads, sizes in _COUNTED.items() for head in heads}


def _count(data: bytes, max_containers: int) -> Counts:
    """Return the counts of a msgpack message, stopping after `max_containers` lists and maps.

    Malformed messages are left for the decoder to reject.
    """
    position, containers, values, size, run = 0, 0, 0, len(data), _runs().match
    while position < size and containers <= max_containers:
        if passed := run(data, position):
            position = passed.end()
            continue
        head = data[position]
        if head in _SIZES:
            width, extra = _SIZES[head]
            length = int.from_bytes(data[position + 1 : position + 1 + width], "big")
            position += 1 + width + extra + length
        elif head in _CONTAINER_HEADS:
            width = 0 if head < 0xA0 else 2 if head in (0xDC, 0xDE) else 4
            position += 1 + width
            values += int.from_bytes(data[position - width : position], "big") if width else head & 0x0F
            containers += 1
        else:
            break
    return containers, values
