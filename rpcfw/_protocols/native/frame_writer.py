"""Writes frames to a connection, batching small frames and splitting large messages into chunks."""

# The frames of one loop iteration are written together at its end, or earlier in batches whose size depends on the last
# read (see `expect`). A single call is therefore written immediately, and under load neither side waits for the other's
# whole iteration. A client disables early writes if its `WritePacer` measures that they are slower. Large messages are
# interleaved, have lower priority than small frames, and are only copied if they are compressed.
#
# A request may borrow the memory of the caller's arrays, which can change once the call has ended. A transport keeps
# views of unsent data, and they cannot be withdrawn. The final frame of such a request is therefore a copy, and is only
# written if the call is still pending after the transport has sent the other chunks. Otherwise, the peer drops them.

import asyncio
import contextvars
from collections import deque
from collections.abc import Callable

from rpcfw._core.budget import LARGE_BYTES
from rpcfw._core.codec import Buffer, Encoded
from rpcfw._core.limits import ConnectionLimits
from rpcfw._core.speedups import WriteBatcher
from rpcfw._core.speedups.plain import MAX_BATCH, PARTS
from rpcfw._protocols.native.busy_poller import BusyPoller
from rpcfw._protocols.native.wire.compression import compress_chunk
from rpcfw._protocols.native.wire.frames import (
    CHUNK,
    COMPRESSED,
    ERROR,
    HEADER,
    HEADER_BYTES,
    ITEMS,
    METADATA,
    REPLY,
    REQUEST,
    RESET,
    metadata_end,
)
from rpcfw._protocols.native.write_pacer import WritePacer
from rpcfw.errors import Code
from rpcfw.transport import Link, vectored_write

WRITE_HIGH_BYTES = 256 * 1024
_MAX_JOINED = 64
"""The maximum number of frames per write if the `WritePacer` prefers one write per loop iteration."""
_MAX_UNARY_RATIO = 4
"""The maximum ratio between sent and received frames for unary calls. A higher ratio indicates streaming traffic."""
COPIED_BYTES = 16 * 1024
"""Bodies below this size are copied into one buffer. Larger ones are passed to the link without copying."""
_CHUNKS_PER_TURN = 4
"""The maximum number of chunks to write per event loop iteration.

The chunks are combined into one write if earlier writes did not fill the transport's buffer.
"""
_LARGEST_FRAME_BYTES = 256 * 1024
"""The maximum size of an outgoing frame. Larger messages are split into chunks so as not to delay other calls."""
_COMPRESSED_CHUNK_BYTES = 64 * 1024
"""The maximum size of a chunk before compression. Compressing one takes a millisecond or two."""
# The end of a message is sent uncompressed once fewer than this many bytes are left.
_MIN_COMPRESSED_BYTES = 1024
_SKIPPED_BYTES = 1024 * 1024
"""The number of bytes to send uncompressed after an incompressible chunk, before trying again."""
_pack = HEADER.pack

_Header = tuple[int, int, int, int, int]
"""A frame header without the length: frame type, flags, method ID, stream ID and extra field."""


def _always(stream: int) -> bool:
    return True


class _ChunkedMessage:
    """A large outgoing message that is written in chunks: its header, its unsent data, and a future for completion."""

    # `remaining` is the number of unsent bytes, out of `total`. Only the last `compressible_tail` bytes may be
    # compressed. For example, `total - 100` leaves the first 100 bytes uncompressed, and 0 disables compression.

    __slots__ = (
        "compressible_tail",
        "done",
        "header",
        "is_borrowed",
        "kind",
        "parts",
        "remaining",
        "started",
        "stream",
        "total",
    )

    def __init__(self, header: _Header, parts: list[Buffer], total: int) -> None:
        self.header = header
        self.kind, _, _, self.stream, _ = header
        self.parts = deque(memoryview(part) for part in parts)
        self.total = self.remaining = total
        self.started = self.is_borrowed = False
        self.compressible_tail = 0
        self.done: asyncio.Future[bool] | None = None

    def take(self, count: int) -> list[memoryview]:
        """Remove the next `count` bytes from the message's unsent data, and return them without copying."""
        taken = []
        self.remaining -= count
        while count:
            part = self.parts.popleft()
            if len(part) > count:
                self.parts.appendleft(part[count:])
                part = part[:count]
            taken.append(part)
            count -= len(part)
        return taken

    def take_compressed(self, limit: int) -> list[Buffer]:
        """Remove the next chunk of at most `limit` bytes, and return its frame, compressed if it shrinks."""
        stream, kind = self.stream, CHUNK
        # The next bytes are metadata or follow an incompressible chunk, so they are sent uncompressed.
        if self.remaining > self.compressible_tail:
            count = min(limit, self.remaining - self.compressible_tail)
            return [_pack(count, kind, 0, 0, stream, self.total), *self.take(count)]
        count = min(limit, _COMPRESSED_CHUNK_BYTES, self.remaining - 1)  # the final frame needs one byte
        body = b"".join(self.take(count))
        if (compressed := compress_chunk(body)) is None:
            self.compressible_tail = max(0, self.remaining - _SKIPPED_BYTES)
        else:
            self.compressible_tail, kind, body = self.remaining, COMPRESSED, compressed
        return [_pack(len(body), kind, 0, 0, stream, self.total), body]


class FrameWriter(WriteBatcher):
    """Writes frames to one connection, batching small frames and splitting large messages into chunks.

    Attributes:
        limits: the peer's limits. This side's limits apply until the peer's HELLO arrives.
        compresses: whether to compress large messages.
        congested: whether the transport's write buffer is full. If so, callers should await `ready` before queueing
            more.
        unsent: the streams whose REQUEST frame was never written. Set when the connection closes.
        is_pending: returns whether the caller still waits for the call on a stream. Clients set this.
    """

    __slots__ = (
        "_awaiting_copy",
        "_chunked",
        "_chunked_by_stream",
        "_chunks_per_write",
        "_is_reply_buffered",
        "_is_tls",
        "_max_chunks_per_write",
        "_pumping",
        "_read_number",
        "_waiting",
        "compresses",
        "is_pending",
        "limits",
        "unsent",
    )

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        link: Link,
        limits: ConnectionLimits,
        poller: BusyPoller | None = None,
        pacer: WritePacer | None = None,
    ) -> None:
        self._loop = loop
        # Use the connection's context, so that callbacks do not keep a call's context alive.
        self._context = contextvars.copy_context()
        self._link = link
        self._write_parts = vectored_write(link)
        self.limits = limits
        self.compresses = False
        self._poller = poller or BusyPoller(0)
        self._pacer = pacer
        self._read_number = 0  # the client-wide sequence number of this connection's last read
        self.queue: list[Buffer] = []
        self._sent = 0
        self.batch = PARTS
        # The queue is flushed when it has `batch` buffers (`PARTS` per frame), or by a callback if one is `scheduled`.
        self.scheduled = False
        # Whether the queue has a large body, so that `flush` must not join the buffers.
        self._vectored = False
        # The chunked messages in progress: in the order of their turns, and by stream ID.
        self._chunked: deque[_ChunkedMessage] = deque()
        self._chunked_by_stream: dict[int, _ChunkedMessage] = {}
        # The borrowed request whose final frame waits until the transport's buffer is empty.
        self._awaiting_copy: _ChunkedMessage | None = None
        self.is_pending: Callable[[int], bool] = _always
        # The number of chunks in the next write; see `_write_chunks`.
        self._chunks_per_write = 1
        # TLS copies each write into two buffers before it reports congestion, and one of them never shrinks.
        self._is_tls = link.get_extra_info("ssl_object") is not None
        self._max_chunks_per_write = 1 if self._is_tls else _CHUNKS_PER_TURN
        self._is_reply_buffered = False  # whether writing is paused by the end of a large result
        self._pumping = False
        self.congested = False
        self._closed = False
        self.unsent: frozenset[int] = frozenset()
        self._waiting: list[asyncio.Future[None]] = []

    def send(self, kind: int, flags: int, method: int, stream: int, extra: int, body: Encoded = b"") -> None:
        """Queue a frame. A body that exceeds the peer's frame limit is sent in chunks."""
        if type(body) is bytes and len(body) < COPIED_BYTES:
            self.send_small(kind, flags, method, stream, extra, body)
            return
        self._queue_large((kind, flags, method, stream, extra), body)
        if len(self.queue) >= self.batch:
            self.flush()
        elif not self.scheduled:
            self.schedule()

    def expect(self, frames: int, *, alone: bool = True) -> None:
        """Adjust how many outgoing frames are batched per write, based on the number of frames just received."""
        # If several connections are in use, each writes once per loop iteration. The other connections keep both sides
        # busy, and extra writes would cost more than the calls. A client detects this through its `WritePacer`. A
        # server passes `alone`, which is true if this is its only connection.
        # `_sent` is the number of frames that the base class has written since the previous read.
        sent, pacer = self._sent, self._pacer
        self._sent = 0
        if frames <= 1 and sent <= 1 and (pacer is None or not pacer.is_timing):  # one call at a time
            self.batch = PARTS
            return
        # `expected` estimates how many frames will be sent before the next read.
        expected, prefers_one_write = max(frames, sent), False
        if pacer is not None:
            # The pacer counts the reads of all the client's connections. If the count is unchanged since this
            # connection's last read, no other connection has received data in between.
            alone = pacer.read_number == self._read_number
            pacer.read_number = self._read_number = pacer.read_number + 1
            if expected > 1 or pacer.is_timing:
                # Every reply is counted, but stream traffic keeps the usual batch size.
                # Frames sent far in excess of those received indicate an upload. The `elif` below excludes downloads.
                prefers_one_write = pacer.joins(frames) and expected > 1 and sent <= _MAX_UNARY_RATIO * frames
        if not alone:
            wanted = MAX_BATCH
        elif prefers_one_write and frames <= _MAX_UNARY_RATIO * sent:
            wanted = min(_MAX_JOINED, expected)
        else:
            # Write before all frames are ready, so that the peer can work while this side prepares the rest.
            wanted = max(1, min(MAX_BATCH, expected * 2 // 3))
        self.batch = wanted * PARTS

    def pause(self) -> None:
        """Stop writing, because the transport's write buffer is full."""
        self.congested = True

    def resume(self) -> None:
        """Resume writing after the transport's write buffer has drained."""
        self.congested = False
        if self._is_reply_buffered:
            self._is_reply_buffered = False
            self._link.set_write_buffer_limits(high=WRITE_HIGH_BYTES)
        if self._awaiting_copy is not None:
            self._copy_final_frame(self._awaiting_copy)
        self.flush()
        if not self.congested:
            self._wake_waiters()  # wake small calls first, since the next chunk may fill the link again
            self._schedule_pump()

    async def ready(self) -> None:
        """Wait until the connection is writable. This is safe to cancel."""
        while self.congested:
            waiter = self._loop.create_future()  # a shared future would wake one iteration later
            self._waiting.append(waiter)
            await waiter

    def is_sending(self, stream: int) -> bool:
        """Return whether a chunked message is still being sent on a stream.

        No other frame may be sent on that stream until the message is complete.
        """
        return stream in self._chunked_by_stream

    def is_sending_reply(self) -> bool:
        """Return whether a large result is still being sent. Stream items do not count."""
        return self._is_reply_buffered or any(message.kind == REPLY for message in self._chunked)

    def sending(self) -> list[int]:
        """Return the streams on which a chunked message is still being sent."""
        return list(self._chunked_by_stream)

    async def sent(self, stream: int) -> bool:
        """Wait until a stream's large message is written. Returns False if it was dropped or the connection closed."""
        message = self._chunked_by_stream.get(stream)
        return True if message is None else await asyncio.shield(self._end_of(message))

    def when_sent(self, stream: int, callback: Callable[[], None]) -> None:
        """Call `callback` when the large message being sent on a stream has been written or dropped."""
        self._end_of(self._chunked_by_stream[stream]).add_done_callback(lambda _: callback())

    def when_reply_freed(self, callback: Callable[[], None]) -> None:
        """Call `callback` once the transport no longer refers to any large result that was written or dropped."""
        if self.congested and self._is_reply_buffered:
            waiter = self._loop.create_future()
            waiter.add_done_callback(lambda _: callback(), context=self._context)
            self._waiting.append(waiter)
        else:
            callback()

    def _end_of(self, message: _ChunkedMessage) -> asyncio.Future[bool]:
        done = message.done
        if done is None:
            done = message.done = self._loop.create_future()
        return done

    def drop(self, stream: int) -> bool:
        """Discard the unsent part of a stream's chunked message.

        Return True if some chunks were already sent, in which case the stream must be reset.
        """
        message = self._chunked_by_stream.pop(stream, None)
        if message is None:
            return False
        self._chunked.remove(message)
        if message.kind == REPLY and message.started and self._link.get_write_buffer_size():
            self._pause_for_reply()
        self._finish(message, whole=False)
        return message.started

    def close(self) -> None:
        """Discard all queued data and wake all waiters after the connection has closed."""
        self.unsent = self._unsent()
        self._closed = True
        self.congested = False
        self.queue.clear()
        for message in self._chunked:
            self._finish(message, whole=False)
        self._chunked.clear()
        self._chunked_by_stream.clear()
        self._awaiting_copy = None
        self._wake_waiters()

    def _unsent(self) -> frozenset[int]:
        """Return the stream IDs of the queued requests that have not started to be sent."""
        streams = {
            message.stream for message in self._chunked if message.kind == REQUEST and not message.started
        }
        more = 0  # bytes remaining in the current frame
        for part in [part for part in self.queue if part]:
            if not more:
                length, kind, _, _, stream, _ = HEADER.unpack_from(part)
                more = HEADER_BYTES + length
                if kind == REQUEST:
                    streams.add(stream)
            more -= len(part)
        return frozenset(streams)

    @property
    def backlog(self) -> int:
        """The number of bytes in queued frames, excluding chunked messages."""
        return sum(map(len, self.queue))

    def is_empty(self) -> bool:
        """Return whether all queued data has been passed to the transport."""
        return not self.queue and not self._chunked

    def _queue_large(self, header: _Header, body: Encoded) -> None:
        parts: list[Buffer] = body if isinstance(body, list) else [body]
        total = sum(map(len, parts))
        kind, flags, _, _, _ = header
        is_borrowed = kind == REQUEST and memoryview in map(type, parts)
        # Errors are never compressed, as docs/guide/compression.md promises.
        compress = self.compresses and total >= LARGE_BYTES and not flags & ERROR
        if not compress and total <= min(self.limits.max_frame_bytes, _LARGEST_FRAME_BYTES):
            self.queue.append(HEADER.pack(total, *header))
            self.queue += map(bytes, parts) if is_borrowed else parts
            self._vectored = True
            return
        message = _ChunkedMessage(header, parts, total)
        message.is_borrowed = is_borrowed
        if compress:
            # Metadata holds credentials, which the compressed size could reveal (CRIME, CVE-2012-4929).
            message.compressible_tail = total - (metadata_end(parts[0]) if flags & METADATA else 0)
        self._chunked.append(message)
        self._chunked_by_stream[message.stream] = message
        self._schedule_pump()

    def _schedule_pump(self) -> None:
        if self._chunked and not self._pumping:
            self._pumping = True
            self._loop.call_soon(self._pump, context=self._context)

    def _pump(self) -> None:
        """Write the next few chunks of the queued large messages, stopping if the transport's write buffer fills up."""
        self._pumping = False
        if not self._chunked:
            return
        self.flush()
        left = _CHUNKS_PER_TURN
        while left:
            if self.congested or not self._chunked or self._closed:
                return
            message = self._chunked[0]
            if message.is_borrowed:
                if not self.is_pending(message.stream):
                    self._cancel_request(message.stream)
                    continue
                if self._fits_final_frame(message):
                    self._prepare_final_frame(message)
                    continue
            count = min(self._chunks_per_write, left)
            if message.kind == ITEMS:
                count = 1  # a paused stream can leave these chunks in the transport for a long time
            left -= count
            self._write_chunks(count)
        self._schedule_pump()

    def _cancel_request(self, stream: int) -> None:
        """Drop a chunked request, and make the peer discard the chunks that it has received."""
        if self.drop(stream):
            self.send(RESET, 0, 0, stream, int(Code.CANCELLED))

    def _prepare_final_frame(self, message: _ChunkedMessage) -> None:
        """Copy the final frame of a borrowed request, or pause until the transport has sent its other chunks."""
        self._awaiting_copy = message
        if self._link.get_write_buffer_size():
            self._link.set_write_buffer_limits(0, 0)  # calls `pause`, and `resume` once it is empty
        if not self.congested:
            self._copy_final_frame(message)

    def _fits_final_frame(self, message: _ChunkedMessage) -> bool:
        return message.remaining <= min(self.limits.max_frame_bytes, _LARGEST_FRAME_BYTES)

    def _copy_final_frame(self, message: _ChunkedMessage) -> None:
        self._awaiting_copy = None
        self._link.set_write_buffer_limits(high=WRITE_HIGH_BYTES)
        if self.is_pending(message.stream):
            message.parts, message.is_borrowed = deque([memoryview(b"".join(message.parts))]), False

    def _write_chunks(self, count: int) -> None:
        """Write up to `count` chunks of the queued large messages to the transport at once."""
        # The chunks are taken from the same message if possible, so that it completes sooner. The number of chunks per
        # write doubles each time the transport accepts all of them, and drops back to one when it does not.
        parts: list[Buffer] = []
        finished: list[_ChunkedMessage] = []
        # A borrowed request can only come first, because `_pump` only checks that the first one is still pending.
        while count and self._chunked and not (parts and self._chunked[0].is_borrowed):
            message, whole = self._chunked.popleft(), False
            while count and not whole:
                whole = self._take_chunk(message, parts)
                # Stop before the final frame of a borrowed request, which `_prepare_final_frame` must copy first.
                count = 0 if message.is_borrowed and self._fits_final_frame(message) else count - 1
            if whole:
                del self._chunked_by_stream[message.stream]
                finished.append(message)
            else:
                # Take turns, but only among as many messages as the peer can reassemble at once.
                self._chunked.insert(min(self.limits.max_assemblies - 1, len(self._chunked)), message)
        self._poller.large()
        self._poller.expect()
        self._write_parts(parts)
        if self.congested:
            self._chunks_per_write = 1
        elif self._chunks_per_write < self._max_chunks_per_write:
            self._chunks_per_write *= 2
        for message in finished:
            if message.kind == REPLY and self._link.get_write_buffer_size():
                self._pause_for_reply()
            self._finish(message, whole=True)

    def _pause_for_reply(self) -> None:
        """Pause until the transport has sent the end of a result, because its view keeps the whole result in memory."""
        if not self._is_tls:  # TLS buffers an encrypted copy instead
            self._link.set_write_buffer_limits(0, 0)
        self._is_reply_buffered = self.congested

    def _take_chunk(self, message: _ChunkedMessage, parts: list[Buffer]) -> bool:
        """Append the next chunk of a message to `parts`, and return whether the message is complete."""
        kind, flags, method, stream, extra = message.header
        limit = min(self.limits.max_frame_bytes, _LARGEST_FRAME_BYTES)
        if message.compressible_tail >= _MIN_COMPRESSED_BYTES:
            message.started = True
            parts += message.take_compressed(limit)
            return False
        if message.remaining > limit:
            message.started = True
            parts += [_pack(limit, CHUNK, 0, 0, stream, message.total), *message.take(limit)]
            # Leave a large remainder for the next call, but append a small one below as the final frame. The final
            # frame of a borrowed request must wait for `_prepare_final_frame`, however small it is.
            if message.remaining >= min(limit, COPIED_BYTES) or message.is_borrowed:
                return False
        parts += [
            _pack(message.remaining, kind, flags, method, stream, extra),
            *message.take(message.remaining),
        ]
        return True

    def _wake_waiters(self) -> None:
        waiting, self._waiting = self._waiting, []
        for waiter in waiting:
            if not waiter.done():
                waiter.set_result(None)

    @staticmethod
    def _finish(message: _ChunkedMessage, *, whole: bool) -> None:
        if message.done is not None and not message.done.done():
            message.done.set_result(whole)
