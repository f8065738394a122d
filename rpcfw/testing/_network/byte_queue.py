"""`ByteQueue`, the buffer of a simulated socket. Data is stored in chunks and only copied when chunks are joined."""

from collections import deque

Data = bytes | memoryview


class ByteQueue:
    """A FIFO queue of bytes.

    Attributes:
        size: the number of bytes in the queue.
    """

    __slots__ = ("_chunks", "size")

    def __init__(self) -> None:
        self._chunks: deque[Data] = deque()
        self.size = 0

    def append(self, data: Data) -> None:
        """Append data to the queue. The caller must not modify the data afterwards."""
        if data:
            self._chunks.append(data)
            self.size += len(data)

    def take(self, limit: int) -> Data:
        """Remove and return up to the given number of bytes from the front of the queue."""
        chunks = self._chunks
        if len(chunks) == 1 and self.size <= limit:
            self.size = 0
            return chunks.popleft()
        parts: list[Data] = []
        size = 0
        while chunks and size < limit:
            part = chunks[0]
            if len(part) > limit - size:
                view = memoryview(part)
                part, chunks[0] = view[: limit - size], view[limit - size :]
            else:
                chunks.popleft()
            parts.append(part)
            size += len(part)
        self.size -= size
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def clear(self) -> None:
        """Remove all bytes."""
        self._chunks.clear()
        self.size = 0
