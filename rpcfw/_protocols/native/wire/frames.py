"""Frames, which have a fixed 16-byte header and an opaque body. See docs/reference/wire-format.md.

This module has only constants and pure functions. `reader`, `handshake` and `window` interpret the frames. The fixed
header lets the reader check sizes before decoding, and defer decoding until a body is used.
"""

from __future__ import annotations

import math
import struct
from typing import Final

import msgpack

from rpcfw._core.speedups import plain
from rpcfw.errors import Code, Origin, RpcError

HEADER: Final = plain.HEADER
"""The frame header: body length, frame type, flags, method ID, stream ID, and a type-specific extra field."""
HEADER_BYTES: Final = HEADER.size

# Frame types
HELLO: Final = 0
REQUEST: Final = 1
REPLY: Final = plain.REPLY
ITEMS: Final = 3
CREDIT: Final = 4
RESET: Final = 5
PING: Final = 6
PONG: Final = 7
GOAWAY: Final = 8
CHUNK: Final = plain.CHUNK
FRAME_NAMES: Final = (
    "HELLO",
    "REQUEST",
    "REPLY",
    "ITEMS",
    "CREDIT",
    "RESET",
    "PING",
    "PONG",
    "GOAWAY",
    "CHUNK",
)

# Flags
END: Final = plain.END
"""The sender sends nothing more on this stream."""
METADATA: Final = 0x02
"""The body begins with metadata: its length in four bytes, then a msgpack map."""
END_METADATA: Final = END | METADATA
"""The flags of a unary request with metadata."""
ERROR: Final = 0x04
"""A REPLY that carries an error instead of a result."""
ONEWAY: Final = 0x08
"""A REQUEST that expects no reply."""
REFUSED: Final = 0x10
"""Combined with ERROR: the handler did not run, so the call is safe to retry."""
PARTED: Final = 0x100
"""Set by the reader if it received the body in parts. This flag does not fit in the header and is never sent."""
UNKEPT: Final = 0x200
"""Set by the reader if it had no memory for the message, and never sent. The body is empty or `UNALLOCATED`."""
UNALLOCATED: Final = b"unallocated"
"""The body of an UNKEPT frame if the budget allowed the message but the system was out of memory."""

MAGIC: Final = 0x46435052
"""The bytes "RPCF" in the extra field of a HELLO. They identify the protocol in the first frame."""
VERSION: Final = 1

BY_NAME: Final = 0
"""The method ID of a request that names its method in the metadata entry `METHOD_NAME`."""
METHOD_NAME: Final = ":method"
MAX_STREAM_ID: Final = 2**30 - 1
"""After this stream ID, a client opens a new connection. The header allows 32 bits, but Python is faster with 30."""
TICKS_PER_S: Final = 100_000.0
_U32 = struct.Struct("<I")

Frame = tuple[int, int, int, int, int, bytes | memoryview]
"""A frame as a tuple: type, flags, method ID, stream ID, extra field and body."""


def frame(kind: int, flags: int, method: int, stream: int, extra: int, body: bytes = b"") -> bytes:
    """Encode a frame."""
    return HEADER.pack(len(body), kind, flags, method, stream, extra) + body


def ticks_of(remaining_s: float) -> int:
    """Convert a timeout to the header's units of 10 microseconds, rounding down so that forwarding never extends it."""
    return 0 if remaining_s == math.inf else max(1, min(int(remaining_s * TICKS_PER_S), 0xFFFF_FFFF))


def seconds_of(ticks: int) -> float:
    """Convert a header's timeout to seconds. 0 means no deadline."""
    return ticks / TICKS_PER_S if ticks else math.inf


METADATA_HEAD_BYTES = _U32.size
"""The size of the length prefix of the metadata."""


def with_metadata(metadata: bytes, body: bytes) -> bytes:
    """Prefix a frame body with encoded metadata. The frame must be sent with the METADATA flag."""
    return _U32.pack(len(metadata)) + metadata + body


def split_metadata(body: bytes | memoryview, limit: int) -> tuple[bytes, bytes | memoryview]:
    """Split a frame body into its metadata prefix and the payload that follows it.

    Raises RpcError RESOURCE_EXHAUSTED if the metadata exceeds `limit`, or INVALID_ARGUMENT if it is truncated.
    """
    if len(body) < 4:
        message = "a body with metadata must begin with the four bytes of its length"
        raise RpcError(Code.INVALID_ARGUMENT, message, executed=False)
    (size,) = _U32.unpack_from(body)
    if size > limit:
        raise RpcError(
            Code.RESOURCE_EXHAUSTED,
            f"metadata of {size:,} bytes is over the limit of {limit:,}",
            executed=False,
        )
    if size > len(body) - 4:
        message = f"metadata of {size:,} bytes does not fit into a body of {len(body):,}"
        raise RpcError(Code.INVALID_ARGUMENT, message, executed=False)
    return bytes(body[4 : 4 + size]), body[4 + size :]


def pack_error(error: RpcError) -> bytes:
    """Encode the body of an error REPLY. Details that cannot be serialized are omitted, and the message says so."""
    try:
        return _pack_error(error)
    except (TypeError, ValueError, OverflowError, RecursionError) as problem:
        note = f"{error.message} (its details cannot be serialized: {problem})"
        return _pack_error(
            RpcError(error.code, note.encode(errors="backslashreplace").decode(), executed=error.executed)
        )


def _pack_error(error: RpcError) -> bytes:
    fields: dict[str, object] = {"code": int(error.code), "message": error.message}
    if error.details:
        fields["details"] = error.details
    if error.executed is not None:
        fields["executed"] = error.executed
    if error.remote_traceback:
        fields["traceback"] = error.remote_traceback
    return bytes(msgpack.packb(fields))


def unpack_error(body: bytes | memoryview) -> RpcError:
    """Decode an error reply. A malformed body results in an INTERNAL error instead of an exception."""
    try:
        fields = msgpack.unpackb(body, max_array_len=10_000, max_map_len=10_000)
        code, message, details = Code(fields["code"]), fields["message"], fields.get("details")
        if not isinstance(message, str) or not isinstance(details, dict | None):
            raise ValueError("the fields of the error reply have the wrong types")
        error = RpcError(
            code, message, details, origin=Origin.REMOTE, executed=fields.get("executed") is True
        )
        trace = fields.get("traceback")
        error.remote_traceback = trace if isinstance(trace, str) else None
    except (
        ValueError,
        TypeError,
        KeyError,
        AttributeError,
        RecursionError,
        msgpack.UnpackException,
    ) as problem:
        return RpcError(
            Code.INTERNAL, f"the peer sent an error that cannot be read: {problem}", origin=Origin.CONNECTION
        )
    return error
