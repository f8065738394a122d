"""The chunks of a received message that stay compressed until the message is needed.

A server with authentication uses this, so that a small request without credentials cannot fill megabytes of memory.

The reader keeps the chunks that expand most. It cannot decide by method, because only a message's last frame names
it.
"""

from typing import Final

from rpcfw._protocols.native.wire.compression import chunk_size, decompress_chunk, decompress_start

_MIN_RATIO: Final = 8
_MIN_CHUNK_BYTES: Final = 1024


def is_worth_keeping(body: bytes | memoryview) -> bool:
    """Return whether a COMPRESSED frame expands so much that its chunk should stay compressed."""
    return chunk_size(body) >= max(_MIN_RATIO * len(body), _MIN_CHUNK_BYTES)


class PackedChunks:
    """The compressed chunks of one message. Their places in its buffer hold arbitrary bytes until they are unpacked."""

    __slots__ = ("_chunks",)

    def __init__(self) -> None:
        self._chunks: list[tuple[int, memoryview, bytes]] = []

    def add(self, offset: int, place: memoryview, body: bytes | memoryview) -> None:
        """Keep the body of a COMPRESSED frame, whose chunk belongs in `place`, at `offset` in the message."""
        self._chunks.append((offset, place, bytes(body)))

    def unpack_start(self, size: int) -> None:
        """Fill in the first `size` bytes of the message. Raises ProtocolError if a chunk is corrupt."""
        for offset, place, body in self._chunks:
            if offset >= size:
                return
            count = min(size - offset, len(place))
            place[:count] = decompress_start(body, count)

    def unpack(self) -> None:
        """Fill in the whole message. Raises ProtocolError if a chunk is corrupt."""
        for _, place, body in self._chunks:
            place[:] = decompress_chunk(body)
        self._chunks.clear()
