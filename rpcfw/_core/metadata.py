"""Metadata: what is sent beside the arguments and the result of a call, and how it is packed."""

from __future__ import annotations

import types
from collections.abc import Mapping

import msgpack

from rpcfw.errors import Code, RpcError

Metadata = Mapping[str, str | bytes]
"""What is sent beside the arguments: lower-case names to text or bytes. Names that start with ":" are rpcfw's own."""

MetadataChanges = Mapping[str, str | bytes | None]
"""Metadata to add to what a call has. A name that is there gets the new value, and None takes it out."""


NO_METADATA: Metadata = types.MappingProxyType({})


def pack_metadata(metadata: Metadata) -> bytes:
    """Metadata as a msgpack map. Raises RpcError INVALID_ARGUMENT for a name or value that cannot be sent."""
    for name, value in metadata.items():
        if not isinstance(name, str) or not name or name != name.lower():
            raise RpcError(
                Code.INVALID_ARGUMENT, f"metadata name {name!r} must be lower-case text, not empty"
            )
        if not isinstance(value, str | bytes):
            raise RpcError(Code.INVALID_ARGUMENT, f"metadata {name!r} is {value!r}: give str or bytes")
    return bytes(msgpack.packb(dict(metadata))) if metadata else b""


def add_metadata(packed: bytes, changes: MetadataChanges) -> bytes:
    """Packed metadata with these changes. Raises RpcError INVALID_ARGUMENT, as `pack_metadata` does."""
    merged = {**(unpack_metadata(packed) if packed else {}), **changes}
    return pack_metadata({name: value for name, value in merged.items() if value is not None})


def unpack_metadata(data: bytes | memoryview) -> dict[str, str | bytes]:
    """Read metadata. Raises RpcError INVALID_ARGUMENT when it is not a flat map of names to text or bytes."""
    try:
        metadata = msgpack.unpackb(
            data, max_map_len=1024, max_array_len=0, max_ext_len=0, strict_map_key=True
        )
        if not isinstance(metadata, dict):
            raise ValueError(f"a map was expected, not {type(metadata).__name__}")
        for name, value in metadata.items():
            if not isinstance(name, str) or not isinstance(value, str | bytes):
                raise ValueError(f"{name!r}: {value!r} is not a name with text or bytes")
    except (ValueError, RecursionError, msgpack.UnpackException) as error:
        raise RpcError(Code.INVALID_ARGUMENT, f"the metadata cannot be read: {error}") from None
    return metadata
