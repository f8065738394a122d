"""A guard against messages that are small on the wire but huge in memory, such as a long list of empty messages.

Before a large message is parsed, its nested messages are counted. To do so without creating them, protobuf splits the
message one level at a time, with a descriptor that declares the nested messages as `bytes`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto
from google.protobuf.message_factory import GetMessageClass

from rpcfw._core.codec import MessageError
from rpcfw._core.codec.containers import LIMITS

_MIN_MESSAGE_BYTES = 2
_SHALLOW_DEPTH = 5
"""A message without lists needs no guard if its type has fewer levels than this."""
_MAX_DEPTH = 100
"""Protobuf rejects messages that are nested more deeply."""


class MessageTooLarge(MessageError):
    """Raised for a message that would use too much memory when decoded."""


def parser_of(descriptor: Any) -> Callable[[bytes], Any]:
    """Return a function that parses a message, and raises MessageTooLarge if it has too many nested messages."""
    parse: Callable[[bytes], Any] = GetMessageClass(descriptor).FromString
    fields, pending = set[Any](), [descriptor]
    while pending:
        found = set(_nested(pending.pop())) - fields
        fields |= found
        pending += [field.message_type for field in found]
    level = {descriptor}
    for _ in range(_SHALLOW_DEPTH):
        level = {field.message_type for each in level for field in _nested(each)}
    if not level and not any(field.is_repeated for field in fields):
        return parse
    has_groups = any(field.type == field.TYPE_GROUP for field in fields)
    # Groups cannot be split, so the bytes that could start a tag are counted instead.
    # A tag's first byte has the low four bits of the number, and the wire type. A sender may pad the tag.
    starts = {(field.number & 15) << 3 | (3 if field.type == field.TYPE_GROUP else 2) for field in fields}
    tags = bytes(starts | {start | 0x80 for start in starts})

    def parse_guarded(data: bytes) -> Any:
        if len(data) > LIMITS.max_containers * _MIN_MESSAGE_BYTES:
            suspects = len(data) - len(bytes(data).translate(None, tags)) if has_groups else 0
            if suspects > LIMITS.max_containers or _has_too_many(descriptor, data):
                raise MessageTooLarge(
                    f"the message ({len(data):,} bytes) exceeds the limit of {LIMITS.max_containers:,} nested "
                    "messages; send the data as a stream, or call rpcfw.set_message_limits(max_containers=...)"
                )
        return parse(data)

    return parse_guarded


def _nested(descriptor: Any) -> list[Any]:
    """Return the fields that hold messages, except for maps of scalars."""
    return [
        field
        for field in descriptor.fields
        if (inner := field.message_type)
        and not (inner.GetOptions().map_entry and not inner.fields[1].message_type)
    ]


@functools.lru_cache(maxsize=4096)
def _splitter(descriptor: Any) -> Any:
    """Return a message class with a repeated `bytes` field for each nested message of a descriptor."""
    file = FileDescriptorProto(name="split.proto", syntax="proto3")
    message = file.message_type.add(name="Split")
    for field in _nested(descriptor):
        message.field.add(
            name=f"f{field.number}",
            number=field.number,
            type=FieldDescriptorProto.TYPE_BYTES,
            label=FieldDescriptorProto.LABEL_REPEATED,
        )
    pool: Any = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return GetMessageClass(pool.FindMessageTypeByName("Split"))


def _has_too_many(descriptor: Any, data: bytes) -> bool:
    count, pending = 0, [(descriptor, data, 0)]
    while pending:
        descriptor, data, depth = pending.pop()
        split = _splitter(descriptor).FromString(data)
        for field in _nested(descriptor):
            items = getattr(split, f"f{field.number}")
            count += len(items)
            if count > LIMITS.max_containers:
                return True
            if items and depth < _MAX_DEPTH and _nested(field.message_type):
                pending.append(
                    (field.message_type, b"".join(items), depth + 1)
                )  # joining messages merges them
    return False
