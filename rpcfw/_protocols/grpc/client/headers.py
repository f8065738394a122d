"""Converts call metadata to gRPC request headers, and response headers to reply metadata."""

import re
from collections.abc import Iterable, Mapping
from typing import Final

from rpcfw._core.idempotency_keys import CHOSEN, KEY, KEY_ORIGIN, has_generated_key
from rpcfw._core.interface.resumable import CURSOR_HEADER
from rpcfw._core.metadata import grouped, parts_of, repeated, unpack_metadata
from rpcfw._protocols.grpc.status import encode_base64
from rpcfw._protocols.grpc.versions import HEADER, TRAILER
from rpcfw._protocols.http.errors import EXECUTED
from rpcfw._protocols.http.headers import RESERVED_METADATA, decode_binary
from rpcfw.errors import Code, RpcError

_HEADER_OF: Final = {key: header for header, key in RESERVED_METADATA.items()}
"""The header for each reserved metadata key, such as ``idempotency-key`` for `KEY`."""
_SAGA_ID: Final = "saga-id"
"""The key of a saga's ID, which can be any printable text. `transactions/_context.py` also reads its binary header."""
_NAME: Final = re.compile(r"[0-9a-z_.-]+")
# The headers that belong to HTTP or gRPC. Callers can neither send them as metadata nor read them from a reply.
_TRANSPORT: Final = frozenset(
    "connection content-length content-type host keep-alive proxy-connection te transfer-encoding upgrade grpc-timeout "
    f"grpc-encoding grpc-accept-encoding grpc-status grpc-message grpc-status-details-bin :status {EXECUTED} "
    f"{TRAILER} {CURSOR_HEADER}".split()
)


def request_headers(packed: bytes, max_bytes: int) -> list[tuple[bytes, bytes]]:
    """Return the headers for encoded call metadata. Raises RpcError if they are invalid or exceed `max_bytes`."""
    headers = []
    metadata = unpack_metadata(packed)
    # The idempotency keys that rpcfw generates are bytes.
    if isinstance(metadata.get(KEY), bytes) and metadata.get(_HEADER_OF[KEY]):
        del metadata[KEY]  # the caller's header takes precedence over a generated key
    # A generated key with the default user agent needs no origin.
    has_bare_key = (
        isinstance(metadata.get(KEY), bytes) and CHOSEN not in metadata and "user-agent" not in metadata
    )
    if KEY in metadata and not has_bare_key:
        metadata[KEY_ORIGIN] = "generated" if has_generated_key(metadata) else "chosen"
    elif _HEADER_OF[KEY] in metadata and not has_bare_key:
        metadata[KEY_ORIGIN] = "header"
    for key, value in [(key, part) for key, whole in metadata.items() for part in _sent_parts(whole)]:
        name = _HEADER_OF.get(key, key)
        if name[0] == ":":
            continue  # this entry only has a meaning in the native protocol
        if name == HEADER:
            continue  # it was forwarded, and describes the call of another client
        headers.append(_encode_header(key, name, value))
    if (size := sum(len(name) + len(value) for name, value in headers)) > max_bytes:
        message = f"the metadata is {size:,} bytes, which exceeds the server's limit of {max_bytes:,} bytes"
        raise RpcError(Code.RESOURCE_EXHAUSTED, message, executed=False)
    return headers


def _encode_header(key: str, name: str, value: str | bytes) -> tuple[bytes, bytes]:
    """Encode the value of a metadata key as the header `name`. Raises RpcError if gRPC does not allow it."""
    if name == _SAGA_ID and isinstance(value, str) and (not value.isascii() or value != value.strip()):
        name += "-bin"
    if name.endswith("-bin"):
        value = encode_base64(value if isinstance(value, bytes) else value.encode())
    elif isinstance(value, bytes) and name != key:
        # A reserved key has a fixed header name without "-bin", so its bytes are sent as text.
        value = value.hex()
    if not _NAME.fullmatch(name) or name in _TRANSPORT:
        raise _invalid(
            f"the metadata key {name!r} is invalid or reserved in gRPC; use only a-z, 0-9, '-', '_' and '.'"
        )
    if isinstance(value, bytes) or not (value.isascii() and value.isprintable() and value == value.strip()):
        fix = f"send other values under the key '{name}-bin'"
        if name == "idempotency-key":
            fix = "pass ':key' as bytes"
        raise _invalid(
            f"in gRPC, the value of the metadata key {name!r} must be printable ASCII without surrounding spaces; "
            + fix
        )
    return name.encode(), value.encode()


def _sent_parts(value: str | bytes) -> Iterable[str | bytes]:
    """Return the header values to send for one metadata value.

    A value that came from a repeated header keeps its parts, and is sent as a repeated header again.

    A caller may also forward the metadata of an earlier reply. If that reply had the header `x: a` and the trailer
    `x: b`, the value is "b", but its parts are "a" and "b". Sending both would change the value, so only "b" is sent.
    """
    parts = parts_of(value)
    return parts if repeated(parts) == value else [value]


def reply_metadata(headers: Mapping[str, str], pairs: Iterable[tuple[str, str]]) -> dict[str, str | bytes]:
    """Return the reply metadata in response headers or trailers. Raises RpcError if a binary value is invalid.

    `pairs` has every header and trailer of the response so far, including repeated ones.
    """
    return {
        name: decode_binary(name, ",".join(parts))
        if name.endswith("-bin")
        else repeated(parts, headers[name])
        for name, parts in grouped(pairs).items()
        if name in headers and name not in _TRANSPORT
    }


def timeout_header(seconds: float) -> tuple[bytes, bytes]:
    """Return the grpc-timeout header for a positive timeout. Its value can have at most 8 digits."""
    # The units are u (microseconds), m (milliseconds), S, M and H. Use the finest one that fits. Eight digits of
    # microseconds hold just under 100 seconds.
    if seconds < 99:
        return b"grpc-timeout", b"%du" % max(1, seconds * 1e6)
    for unit, count in ((b"m", seconds * 1e3), (b"S", seconds), (b"M", seconds / 60)):
        if count < 1e8:
            return b"grpc-timeout", b"%d%b" % (count, unit)
    return b"grpc-timeout", b"%dH" % min(seconds / 3600, 99_999_999)


def _invalid(message: str) -> RpcError:
    return RpcError(Code.INVALID_ARGUMENT, message, executed=False)
