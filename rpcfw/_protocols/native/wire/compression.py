"""The body of a COMPRESSED frame, which carries one chunk of a large message.

Each chunk is compressed on its own. This bounds the work per frame, and lets the reader apply the same limits as for
uncompressed chunks. See docs/reference/wire-format.md.

rpcfw compresses messages of at least 64 KiB, in parts of up to 64 KiB. If a part shrinks by less than 10%, that part
and the next 1 MiB of the message are sent uncompressed. rpcfw does not offer compression in tunnels.
"""

import struct
import zlib
from typing import Final

from rpcfw.errors import ProtocolError

ALGORITHM: Final = "zlib"
"""The name of the algorithm in the handshake."""
_SIZE: Final = struct.Struct("<I")
_FASTEST_LEVEL: Final = 1
_MAX_RATIO: Final = 0.9


def compress_chunk(chunk: bytes) -> bytes | None:
    """Return the frame body for a chunk, or None if compression saves less than 10%."""
    body = _SIZE.pack(len(chunk)) + zlib.compress(chunk, _FASTEST_LEVEL)
    return body if len(body) <= len(chunk) * _MAX_RATIO else None


def chunk_size(body: bytes | memoryview) -> int:
    """Return the size that a frame body declares for its chunk. Raises ProtocolError if it is missing or 0."""
    size: int = _SIZE.unpack_from(body)[0] if len(body) >= _SIZE.size else 0
    if not size:
        raise ProtocolError("invalid COMPRESSED frame: the size of the chunk is missing or 0")
    return size


def decompress_chunk(body: bytes | memoryview) -> bytes:
    """Return the chunk in a frame body. Raises ProtocolError if it is corrupt or does not have the declared size."""
    size, inflater = chunk_size(body), zlib.decompressobj()
    try:
        # The limit bounds the memory. One extra byte reveals a chunk that is longer than declared.
        chunk = inflater.decompress(body[_SIZE.size :], size + 1)
    except zlib.error as error:
        raise ProtocolError(f"invalid COMPRESSED frame: {error}") from None
    if len(chunk) != size or not inflater.eof or inflater.unused_data:
        raise ProtocolError(f"invalid COMPRESSED frame: expected one zlib stream of {size:,} bytes")
    return chunk


def decompress_start(body: bytes | memoryview, size: int) -> bytes:
    """Return the first `size` bytes of the chunk in a frame body. Raises ProtocolError if it is corrupt or shorter."""
    try:
        start = zlib.decompressobj().decompress(body[_SIZE.size :], size)
    except zlib.error as error:
        raise ProtocolError(f"invalid COMPRESSED frame: {error}") from None
    if len(start) != size:
        raise ProtocolError(
            f"invalid COMPRESSED frame: expected one zlib stream of {chunk_size(body):,} bytes"
        )
    return start
