"""Protection against small messages that would use a huge amount of memory when decoded."""

# Four megabytes of empty lists take 300 MB as Python objects, and pydantic keeps an error of 400 bytes for each
# invalid value. Only types that can hold many containers are guarded, and only messages larger than `GUARDED_BYTES`.
# The bytes that could start a container are counted first, which is fast. The message is parsed only if that count
# exceeds the limit.

from __future__ import annotations

import dataclasses
import functools
import re
from typing import Any, Literal, get_args, get_origin

from rpcfw._core.codec.structure import LISTS, bare, fields_of, is_union, parts_of, remembered, unqualified
from rpcfw._core.custom_types import custom_of, described_of
from rpcfw._core.hints import MAPS
from rpcfw._core.hints.shape import sort_of

GUARDED_BYTES = 64 * 1024
"""Smaller messages are not checked, as they cannot hold more than 65,536 containers."""


@dataclasses.dataclass(slots=True)
class _MessageLimits:
    max_containers: int = 250_000
    max_values: int = 500_000


LIMITS = _MessageLimits()
"""The limits of this process. Codecs are shared by all servers and clients, so the limits are too."""

_CONTAINER_BYTES = bytes([*range(0x80, 0xA0), 0xDC, 0xDD, 0xDE, 0xDF])
_FLAT = (str, bytes, int, float, bool, type(None), memoryview, bytearray)


class ContainersError(ValueError):
    """Raised when a message contains more lists and maps than allowed."""


def set_message_limits(*, max_values: int | None = None, max_containers: int | None = None) -> None:
    """Set how many values a message may contain, for all servers and clients in this process.

    The limits protect against small messages that use a lot of memory when they are decoded.

    Args:
        max_values: the maximum number of values in a message that contains pydantic models. The default is 500,000.
        max_containers: the maximum number of lists, maps and objects in a message. The default is 250,000.

    Raises:
        ValueError: a limit is not an integer of at least 65,536. Smaller messages are never checked.

    Example:
        ```python
        rpcfw.set_message_limits(max_values=2_000_000)
        ```
    """
    given = {"max_values": max_values, "max_containers": max_containers}
    for name, limit in given.items():
        if limit is not None and (type(limit) is not int or limit < GUARDED_BYTES):
            raise ValueError(f"{name} must be an integer of at least {GUARDED_BYTES:,}, got {limit!r}")
    LIMITS.max_values = max_values or LIMITS.max_values
    LIMITS.max_containers = max_containers or LIMITS.max_containers


@remembered
def holds_many(declared: Any) -> bool:
    """Return whether a type, such as `list[list[int]]`, allows an unlimited number of nested lists or maps."""
    within: list[Any] = []

    def walk(part: Any) -> bool:
        if custom_of(bare(part)) or described_of(
            unqualified(part)
        ):  # it is decoded as `Any` before it is converted
            return True
        part = bare(part)
        target, arguments = get_origin(part) or part, get_args(part)
        if part in _FLAT or target is Literal:
            return False
        if part in (Any, object) or sort_of(target) == "model" or part in within:
            return True
        if sort_of(target):
            within.append(part)
            return any(walk(field.type) for field in fields_of(part))
        if is_union(part) or (target is tuple and arguments and Ellipsis not in arguments):
            return any(map(walk, arguments))
        if target is tuple or target in LISTS or target in MAPS:
            return not arguments or any(
                bare(argument) not in _FLAT for argument in arguments if argument is not Ellipsis
            )
        return False

    return walk(declared)


@remembered
def holds_models(declared: Any) -> bool:
    """Return whether a type contains pydantic models."""
    return any(
        sort_of(get_origin(part) or part) == "model"
        for part in parts_of(declared, inside=("dataclass", "struct", "typed dict", "named tuple"))
    )


def check_values(data: bytes | bytearray | memoryview, limit: int | None = None) -> None:
    """Raise ContainersError if a msgpack message that pydantic validates has too many values or containers."""
    if limit is None:
        limit = LIMITS.max_values
        check_containers(data)
    if len(data) > limit and _more_than(bytes(data), len(data), limit):
        raise ContainersError(
            f"the message contains more than {limit:,} values, which is the limit for pydantic models; use "
            "dataclasses, send the data as a stream, or call rpcfw.set_message_limits(max_values=...)"
        )


def check_containers(data: bytes | bytearray | memoryview, limit: int | None = None) -> None:
    """Raise ContainersError if a msgpack message has more than `limit` containers."""
    fix = ", or call rpcfw.set_message_limits(max_containers=...)" if limit is None else ""
    limit = LIMITS.max_containers if limit is None else limit
    flat = bytes(data)
    suspects = len(flat) - len(flat.translate(None, _CONTAINER_BYTES))
    if suspects > limit and _more_than(flat, limit, len(flat)):
        raise ContainersError(
            f"the message contains more than {limit:,} lists and maps; send the data as a stream{fix}"
        )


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


def _more_than(data: bytes, max_containers: int, max_values: int) -> bool:
    """Return whether a msgpack message has more than `max_containers` lists and maps, or more than `max_values` values.

    Malformed messages are left for the decoder to reject.
    """
    position, containers, values, size, run = 0, 0, 0, len(data), _runs().match
    while position < size:
        if passed := run(data, position):
            position = passed.end()
            continue
        head = data[position]
        if head in _SIZES:
            width, extra = _SIZES[head]
            position += 1 + width + extra + int.from_bytes(data[position + 1 : position + 1 + width], "big")
        elif head in _CONTAINER_BYTES:
            width = 0 if head < 0xA0 else 2 if head in (0xDC, 0xDE) else 4
            position += 1 + width
            count = int.from_bytes(data[position - width : position], "big") if width else head & 0x0F
            containers += 1
            values += count * 2 if head < 0x90 or head > 0xDD else count
            if containers > max_containers or values > max_values:
                return True
        else:
            return False
    return False
