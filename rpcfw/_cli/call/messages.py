"""Reads and prints the ``_pb2`` messages of native calls as protobuf's JSON. Without protobuf, they remain bytes."""

from __future__ import annotations

from typing import Any

from rpcfw._core.custom_types.messages import message_type
from rpcfw._core.interface import Schema


def with_messages(schema: Schema) -> Any:
    """Return a service's schema for `ValueReader`, in which each message has the kind "message" and a "codec"."""
    if "proto_files" not in schema:
        return schema
    try:
        from google.protobuf.message_factory import GetMessageClass

        from rpcfw._protocols.protobuf.descriptors import messages_in_schema
    except ImportError:
        return schema
    descriptors = messages_in_schema(schema)

    def replaced(part: Any) -> Any:
        if not isinstance(part, dict):
            return [*map(replaced, part)] if isinstance(part, list) else part
        if part.get("kind") == "bytes" and (descriptor := descriptors.get(part.get("message", ""))):
            return {**part, "kind": "message", "codec": message_type(GetMessageClass(descriptor))}
        return {key: replaced(each) for key, each in part.items()}

    return replaced(schema)
