"""Reads and writes gRPC's length-prefixed messages, with their compression.

Each message has a prefix of five bytes: one for flags, where 1 means compressed, and four for its length. The
transport may split the data anywhere, even inside a prefix.
"""

import asyncio
import struct
import zlib
from collections.abc import AsyncIterable, Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final

from rpcfw._core.budget import LARGE_BYTES, keep_freed_memory
from rpcfw._core.failures.public import with_advice
from rpcfw._core.runtime.clock import clock_of
from rpcfw._protocols.http.encodings import compress
from rpcfw.errors import Code, RpcError

ENCODINGS: Final = ("identity", "gzip", "deflate")
"""The message encodings that rpcfw can read."""
MIN_GZIP_BYTES: Final = 1024

_PREFIX: Final = struct.Struct(">BI")
pack_prefix = _PREFIX.pack
"""Encodes the flags and the length of a message."""
_GZIP_OR_ZLIB: Final = 32 + zlib.MAX_WBITS
"""The `wbits` value with which zlib detects either format from its header."""
_BATCH_BYTES: Final = 16 * 1024
_SMALL_PART_BYTES: Final = 4096
_BATCH_S: Final = 0.005


def frame(message: bytes, use_gzip: bool = False) -> bytes:
    """Return a message with its prefix. If `use_gzip` is true, a message of 1 KiB or more is compressed."""
    if use_gzip and len(message) >= MIN_GZIP_BYTES:
        message = compress(message)
        return pack_prefix(1, len(message)) + message
    return pack_prefix(0, len(message)) + message


def too_large(limit: int) -> RpcError:
    """Return the error for a message that exceeds `max_message_bytes`."""
    error = RpcError(
        Code.RESOURCE_EXHAUSTED, f"the message exceeds the limit of {limit:,} bytes; use a stream"
    )
    return with_advice(error, "increase max_message_bytes", separator=", or ")


def decompress(data: bytes, limit: int) -> bytes:
    """Decompress gzip or zlib data. Raises RpcError if the data is invalid or expands to more than `limit` bytes."""
    if not data:  # some peers set the compression flag on empty messages
        return data
    inflater = zlib.decompressobj(_GZIP_OR_ZLIB)
    try:
        # The extra byte distinguishes a message that is too large from one of exactly `limit` bytes.
        message = inflater.decompress(data, limit + 1)
    except zlib.error as error:
        raise RpcError(Code.INTERNAL, f"failed to decompress the message: {error}") from None
    if len(message) > limit:
        raise too_large(limit)
    if not inflater.eof or inflater.unused_data:
        raise RpcError(
            Code.INTERNAL, "failed to decompress the message: it is truncated or has trailing data"
        )
    return message


def append_part(parts: list[Any], data: bytes | memoryview) -> None:
    """Append data to a list of buffers. Small parts are merged, so that the list stays short."""
    if len(data) >= _SMALL_PART_BYTES:
        parts.append(data)
    elif parts and type(parts[-1]) is bytearray:
        parts[-1] += data
    else:
        parts.append(bytearray(data))


class MessageReader:
    """Splits the body of a call into messages. A message that arrives in several parts is copied only once.

    Attributes:
        pending: The number of bytes received of a message that is not complete yet.
    """

    pending = 0
    _prefix = b""  # the start of a prefix that is not complete yet
    # The flags of the incomplete message, the number of bytes that it lacks, and the parts that have arrived.
    _flags = 0
    _missing = 0
    _parts: list[Any]

    def __init__(self, limit: int, encoding: str) -> None:
        self._limit = limit
        self._encoding = encoding

    def feed(self, data: bytes | memoryview) -> Iterator[bytes]:
        """Yield the messages that `data` completes. Raises RpcError if a message is too large or is invalid."""
        start = 0
        if self._missing:
            start = min(self._missing, len(data))
            append_part(self._parts, memoryview(data)[:start])
            self._missing, self.pending = self._missing - start, self.pending + start
            if self._missing:
                return
            yield self._join_parts()
        elif self._prefix:
            data, self._prefix, self.pending = self._prefix + data, b"", 0
        size = len(data)
        while size - start >= 5:
            flags, length = _PREFIX.unpack_from(data, start)
            end = start + 5 + length
            if length > self._limit:
                raise too_large(self._limit)
            if end > size:
                if length >= LARGE_BYTES:
                    keep_freed_memory()
                self._flags = flags
                self._missing = end - size
                self.pending = size - start
                self._parts = [memoryview(data)[start + 5 :]]
                return
            message, start = bytes(data[start + 5 : end]), end
            yield self._decompress(message, flags) if flags else message
        if start < size:
            self._prefix = bytes(data[start:])
            self.pending = size - start

    def _join_parts(self) -> bytes:
        """Return the message whose last part has arrived."""
        message = b"".join(self._parts)
        self._parts = []
        self.pending = 0
        return self._decompress(message, self._flags) if self._flags else message

    def finish(self) -> None:
        """Raise RpcError if the body ended in the middle of a message."""
        if self.pending:
            raise RpcError(Code.INTERNAL, "the stream ended in the middle of a message")

    def _decompress(self, message: bytes, flags: int) -> bytes:
        if flags != 1 or self._encoding not in ("gzip", "deflate"):
            raise RpcError(
                Code.INTERNAL, f"invalid message flags {flags} for the encoding {self._encoding!r:.40}"
            )
        return decompress(message, self._limit)


async def send_items(
    items: AsyncIterable[Any],
    encode: Callable[[Any], bytes],
    write: Callable[[bytes, int], None],
    drain: Callable[[], Awaitable[None]],
    sender: Any,
    holding: Callable[[int], AbstractContextManager[object]] = nullcontext,
) -> None:
    """Send the items of a stream as messages, and then close the stream.

    Items that are produced in quick succession are written together.

    Args:
        items: The stream.
        encode: Serializes an item.
        write: Sends a batch. It receives the data and the number of items.
        drain: Waits until more data can be sent.
        sender: Its attribute `use_gzip` says whether to compress the next message if it is large. It is read for
            each item, because a grpcio servicer can change it during the stream.
        holding: A large item is sent inside `holding(size)`, which can reserve its memory.
    """
    loop = asyncio.get_running_loop()
    clock = clock_of(loop)
    batch: list[bytes] = []  # two entries for each item: its prefix and its message
    size = 0
    # The time from which the next item flushes the batch. It starts at 0, so the first item is sent at once.
    due_at = 0.0
    scheduled: asyncio.Handle | None = None

    def flush() -> None:
        nonlocal scheduled
        if scheduled is not None:
            scheduled.cancel()
            scheduled = None
        if batch:
            data = b"".join(batch)
            count = len(batch) // 2
            batch.clear()
            write(data, count)

    try:
        async for item in items:
            message = encode(item)
            message_bytes = len(message)
            if message_bytes >= LARGE_BYTES:
                flush()
                with holding(message_bytes):
                    del item  # only the connection's copy waits for a slow receiver
                    write(frame(message, sender.use_gzip), 1)
                    del message
                    await asyncio.sleep(0)
                    await drain()
                size, due_at = 0, clock() + _BATCH_S
                continue
            if sender.use_gzip:
                batch += b"", frame(message, True)  # `frame` includes the prefix
            else:
                batch += pack_prefix(0, message_bytes), message
            size += message_bytes + 5
            if size >= _BATCH_BYTES or clock() >= due_at:
                flush()
                await asyncio.sleep(0)  # write the data, even if the producer never suspends
                await drain()
                size, due_at = 0, clock() + _BATCH_S
            elif scheduled is None:
                scheduled = loop.call_soon(flush)
    finally:
        flush()
        if (close := getattr(items, "aclose", None)) is not None:
            await close()
