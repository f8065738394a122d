"""Encoding and decoding of metadata, the key-value pairs sent with a request or reply."""

import types
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgpack
import msgspec

from rpcfw.errors import Code, RpcError

Metadata = Mapping[str, str | bytes]
"""Key-value pairs sent with a call. Keys are lowercase, values are str or bytes, and keys starting with ":" are
reserved.
"""

MetadataChanges = Mapping[str, str | bytes | None]
"""Updates to a call's metadata. Existing keys are overwritten, and a value of None removes the key."""

MetadataPairs = Sequence[tuple[str, str | bytes]]
"""Metadata in which a key can be repeated."""

NO_METADATA: Metadata = types.MappingProxyType({})

_FIXMAP, _BIN8 = 0x80, 0xC4  # msgpack's type bytes. A fixmap adds its size, which is at most 15.
_LARGER_FIXMAP = {_FIXMAP + size: bytes([_FIXMAP + size + 1]) for size in range(1, 15)}
"""Maps the first byte of a small map to that of a map with one more entry."""
_decode_text = msgspec.msgpack.Decoder(dict[str, str]).decode
_encode = msgspec.msgpack.encode


class SuccessOnly(str):
    """A value of reply metadata that is not sent with an error, because `rpcfw.http.set_response` has set it."""

    __slots__ = ()


class _Repeated:
    """The value of a repeated key. It equals the joined text or the last bytes, and also holds each value."""

    parts: Sequence[str | bytes]


class _RepeatedText(_Repeated, str):
    pass


class _RepeatedBytes(_Repeated, bytes):
    def __repr__(self) -> str:
        return f"<last of {self.parts!r}>"


def repeated(parts: Sequence[Any], value: str | bytes | None = None) -> Any:
    """Return one value that holds all `parts` and equals `value`: by default, the joined text or the last part."""
    if len(parts) == 1:
        return parts[0]
    if not all(isinstance(part, str | bytes) for part in parts):
        raise RpcError(
            Code.INVALID_ARGUMENT, f"repeated metadata values must be str or bytes, got {parts!r:.80}"
        )
    if value is None:
        value = ", ".join(parts) if all(isinstance(part, str) for part in parts) else parts[-1]
    whole = _RepeatedBytes(value) if isinstance(value, bytes) else _RepeatedText(value)
    whole.parts = parts
    return whole


def parts_of(value: str | bytes) -> Sequence[str | bytes]:
    """Return the individual values of a metadata entry."""
    return value.parts if isinstance(value, _Repeated) else (value,)


def grouped(pairs: Iterable[Any]) -> dict[str, list[Any]]:
    """Return the values of each key. Raises TypeError if an item is not a pair."""
    groups: dict[str, list[Any]] = {}
    for pair in pairs:
        if not isinstance(pair, tuple | list) or len(pair) != 2:
            raise TypeError("metadata must be a mapping or a list of (key, value) pairs")
        groups.setdefault(pair[0], []).extend(parts_of(pair[1]))
    return groups


def as_mapping(metadata: Any) -> Any:
    """Convert pairs to a mapping that keeps repeated values. A mapping is returned unchanged."""
    # grpc.aio.Metadata has the methods of a mapping, but only iteration yields its repeated values.
    if type(metadata) is dict or (
        hasattr(metadata, "keys") and not isinstance(next(iter(metadata), ""), tuple)
    ):
        return metadata
    return {name: repeated(parts) for name, parts in grouped(metadata).items()}


def merge_headers(old: Sequence[tuple[str, str]], new: Sequence[tuple[str, str]]) -> list[tuple[str, str]]:
    """Return the headers of both lists. New ones replace old ones of the same name, except for cookies and Vary."""
    replaced = {name for name, _ in new} - {"set-cookie", "vary"}
    return [*(pair for pair in old if pair[0] not in replaced), *new]


def pack_metadata(metadata: Metadata) -> bytes:
    """Encode metadata as a msgpack map. Raises RpcError INVALID_ARGUMENT for an invalid key or value."""
    parts: list[tuple[str, str | bytes]] = []
    has_exact_types = type(metadata) is dict
    for name, value in metadata.items():
        if not isinstance(name, str) or not name or name != name.lower():
            raise RpcError(
                Code.INVALID_ARGUMENT, f"metadata key must be a non-empty lowercase string, got {name!r}"
            )
        if type(name) is str and (type(value) is str or type(value) is bytes):
            continue
        has_exact_types = False
        if isinstance(value, _Repeated):
            parts += [(name, part) for part in value.parts]
        elif not isinstance(value, str | bytes):
            raise RpcError(
                Code.INVALID_ARGUMENT,
                f"the value of metadata key {name!r} must be str or bytes, got {value!r}",
            )
    if has_exact_types:  # msgspec is faster, but rejects subclasses
        return _encode(metadata) if metadata else b""
    # A repeated key is written once for each value, and then once more with the combined value, because the wire
    # format lets a reader keep only the last entry of each key.
    if parts:
        return bytes(msgpack.Packer().pack_map_pairs([*parts, *metadata.items()]))
    return bytes(msgpack.packb(dict(metadata))) if metadata else b""


def add_metadata(packed: bytes, changes: MetadataChanges | MetadataPairs) -> bytes:
    """Apply changes to encoded metadata. Raises RpcError INVALID_ARGUMENT for an invalid key or value."""
    merged: Any = changes
    if packed or type(changes) is not dict:
        merged = {**(unpack_metadata(packed) if packed else {}), **as_mapping(changes)}
    for value in merged.values():
        if value is None:
            return pack_metadata({name: value for name, value in merged.items() if value is not None})
    return pack_metadata(merged)


def append_entry(packed: bytes, entry: bytes) -> bytes:
    """Join encoded metadata without decoding it. `entry` is an encoded map with one key, which `packed` must lack."""
    if not packed:
        return entry
    head = _LARGER_FIXMAP.get(packed[0])
    return add_metadata(packed, unpack_metadata(entry)) if head is None else head + packed[1:] + entry[1:]


def unpack_metadata(data: bytes | memoryview) -> dict[str, str | bytes]:
    """Decode metadata. Raises RpcError INVALID_ARGUMENT unless it is a flat map from strings to strings or bytes."""
    # The usual case: a few keys, not repeated, with text values.
    # `_decode_text` would raise an error for a bytes value, such as a generated idempotency key, so look for its type
    # byte first. If that byte is only part of some text, the slower code below returns the same result.
    if type(data) is bytes and _BIN8 not in data:
        try:
            text: dict[str, Any] = _decode_text(data)
            # A map with fewer than 16 entries has its size in the first byte. If the dict has the same size, no key is
            # repeated. Larger maps have another header, and are left to the code below.
            size = len(text)
            if size < 16 and data[0] == _FIXMAP + size:
                return text
        except msgspec.DecodeError, ValueError:
            pass
    try:
        # The data is untrusted, so limit the number of entries. Valid metadata has no arrays or extension types.
        metadata = msgpack.unpackb(
            data, max_map_len=1024, max_array_len=0, max_ext_len=0, strict_map_key=True
        )
        if not isinstance(metadata, dict):
            raise ValueError(f"expected a map, got {type(metadata).__name__}")
        for name, value in metadata.items():
            if not isinstance(name, str) or not isinstance(value, str | bytes):
                raise ValueError(f"expected a str key and a str or bytes value, got {name!r}: {value!r}")
        # The map is shorter than its encoded length if a key is repeated.
        # A fixmap has that length in its first byte, and a map 16 in the next two.
        encoded_length = data[0] - _FIXMAP if data[0] < _FIXMAP + 16 else data[1] << 8 | data[2]
        if len(metadata) != encoded_length:
            for name, (*parts, value) in grouped(msgpack.unpackb(data, object_pairs_hook=list)).items():
                # `pack_metadata` writes at least two parts, followed by the combined value. A key with fewer entries
                # keeps its last value.
                if len(parts) > 1:
                    metadata[name] = repeated(parts, value)
    except (ValueError, RecursionError, msgpack.UnpackException) as error:
        raise RpcError(Code.INVALID_ARGUMENT, f"failed to decode the metadata: {error}") from None
    return metadata
