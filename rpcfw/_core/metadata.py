"""Encoding and decoding of metadata, the key-value pairs sent with a request or reply."""

from __future__ import annotations

import types
from collections.abc import Mapping, Sequence

import msgpack

from rpcfw.errors import Code, RpcError

Metadata = Mapping[str, str | bytes]
"""Key-value pairs sent with a call. Keys are lowercase, values are str or bytes, and keys starting with ":" are
reserved.
"""

MetadataChanges = Mapping[str, str | bytes | None]
"""Updates to a call's metadata. Existing keys are overwritten, and a value of None removes the key."""


NO_METADATA: Metadata = types.MappingProxyType({})


class SuccessOnly(str):
    """A value of reply metadata that is not sent with an error, because `rpcfw.http.set_response` has set it."""

    __slots__ = ()


def merge_headers(old: Sequence[tuple[str, str]], new: Sequence[tuple[str, str]]) -> list[tuple[str, str]]:
    """Return the headers of both lists. New ones replace old ones of the same name, except for cookies and Vary."""
    replaced = {name for name, _ in new} - {"set-cookie", "vary"}
    return [*(pair for pair in old if pair[0] not in replaced), *new]


def pack_metadata(metadata: Metadata) -> bytes:
    """Encode metadata as a msgpack map. Raises RpcError INVALID_ARGUMENT for an invalid key or value."""
    for name, value in metadata.items():
        if not isinstance(name, str) or not name or name != name.lower():
            raise RpcError(
                Code.INVALID_ARGUMENT, f"metadata key must be a non-empty lowercase string, got {name!r}"
            )
        if not isinstance(value, str | bytes):
            raise RpcError(
                Code.INVALID_ARGUMENT,
                f"the value of metadata key {name!r} must be str or bytes, got {value!r}",
            )
    return bytes(msgpack.packb(dict(metadata))) if metadata else b""


def add_metadata(packed: bytes, changes: MetadataChanges) -> bytes:
    """Apply changes to encoded metadata. Raises RpcError INVALID_ARGUMENT for an invalid key or value."""
    merged = {**(unpack_metadata(packed) if packed else {}), **changes}
    return pack_metadata({name: value for name, value in merged.items() if value is not None})


def unpack_metadata(data: bytes | memoryview) -> dict[str, str | bytes]:
    """Decode metadata. Raises RpcError INVALID_ARGUMENT unless it is a flat map from strings to strings or bytes."""
    try:
        metadata = msgpack.unpackb(
            data, max_map_len=1024, max_array_len=0, max_ext_len=0, strict_map_key=True
        )
        if not isinstance(metadata, dict):
            raise ValueError(f"expected a map, got {type(metadata).__name__}")
        for name, value in metadata.items():
            if not isinstance(name, str) or not isinstance(value, str | bytes):
                raise ValueError(f"expected a str key and a str or bytes value, got {name!r}: {value!r}")
    except (ValueError, RecursionError, msgpack.UnpackException) as error:
        raise RpcError(Code.INVALID_ARGUMENT, f"failed to decode the metadata: {error}") from None
    return metadata
