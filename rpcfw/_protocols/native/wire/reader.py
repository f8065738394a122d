"""Splits incoming bytes into frames, and reads large bodies directly into their final buffers."""

# Like h11's reader, it performs no I/O: the caller reads into `target()` and reports how many bytes arrived. Each frame
# goes to the handler for its type, and every size is checked before memory is allocated. `assembly` joins chunked
# messages, and `budget` tracks memory. Exact-size buffers avoid copies, which would otherwise dominate the time.

import re

from rpcfw._core.budget import LARGE_BYTES, Budget, EarlyMemory
from rpcfw._core.speedups import Splitter
from rpcfw._core.speedups.plain import Header, OnFrame, OnFrames
from rpcfw._protocols.native.wire.assembly import Assemblies
from rpcfw._protocols.native.wire.compression import chunk_size, decompress_chunk
from rpcfw._protocols.native.wire.frames import (
    CHUNK,
    ERROR,
    HEADER,
    HEADER_BYTES,
    HELLO,
    ITEMS,
    MAGIC,
    METADATA,
    PACKED,
    PARTED,
    REPLY,
    REQUEST,
    RESET,
    UNALLOCATED,
    UNKEPT,
    Frame,
)
from rpcfw._protocols.native.wire.large import COPIES_WHILE_VIEWED, LargeBody
from rpcfw._protocols.native.wire.packed import PackedChunks, is_worth_keeping
from rpcfw.errors import ProtocolError

SCRATCH_BYTES = 64 * 1024
_PEEK_BYTES = 4096
"""The number of bytes to read between chunks and after a large message.

A small read lets most of the next frame body be read directly into its final buffer.
"""
_TAIL_BYTES = 256
"""The number of bytes at the end of a large binary value that the pure-Python core reads into the shared buffer.

If a large message ends with a binary value, that value can get its own `BytesIO` (see `FrameReader.parts`).
`BytesIO.getvalue` copies the data while a view of it exists, and the transport still holds the view from `target()`
while `received` runs. To avoid the copy, the read that completes the value must use another buffer.
"""
_MESSAGE_FRAMES = frozenset((CHUNK, REQUEST, REPLY, ITEMS))
"""The frame types that carry all or part of a message. Other types may arrive between a message's chunks."""
_PARTED_FRAME_TYPES = frozenset((REQUEST, REPLY))
"""The frame types whose trailing binary value may get a separate buffer. Errors and frames with metadata never do."""
_UNPARTED_FLAGS = METADATA | ERROR

_TLS_RECORDS = (b"\x15\x03", b"\x16\x03")
"""The first bytes of a TLS alert and a TLS handshake."""
_TYPE_OFFSET = 4
"""The offset of the frame type in the header."""
# A method and the start of its target: a path, "*" as in HTTP/2's preface, or an absolute "http://" URL.
_HTTP_REQUEST = re.compile(rb"[A-Z]{3,7} [/*h]")


class UnexpectedHttp(ProtocolError):
    """Raised when a server receives an HTTP request instead of a handshake."""


class FrameReader(Splitter):
    """Splits the bytes from a peer into frames.

    Args:
        scratch: the read buffer. Connections on one loop may share it, because each read is processed immediately.
        max_frame_bytes: the maximum size of a frame's body.
        max_message_bytes: the maximum size of a chunked message.
        max_assemblies: the maximum number of chunked messages in progress.
        budget: the memory budget for chunked messages, shared with other readers.
        max_hello_bytes: a lower size limit for the first frame, which comes from an unknown peer. Only servers set it.

    Attributes:
        parts: whether to read the binary value at the end of a large message into a separate buffer. If so, the frame
            gets the PARTED flag, and its body contains only that value.
        head: the bytes before the binary value of the current PARTED frame.
        packed: the compressed chunks of the current PACKED frame.
        error: the peer's protocol violation, if any. Earlier frames remain valid, and nothing after it is read.
    """

    def __init__(
        self,
        scratch: memoryview,
        *,
        max_frame_bytes: int,
        max_message_bytes: int,
        max_assemblies: int,
        budget: Budget,
        max_hello_bytes: int | None = None,
    ) -> None:
        self._scratch = scratch
        self._peek = scratch[:_PEEK_BYTES]
        self._rest = b""  # the incomplete end of the previous read
        # While a frame is read directly into its final buffer, this is that buffer, and `_header` is its header.
        self._body: memoryview | None = None
        self._body_filled = 0
        self._direct_end = 0  # the offset in `_body` up to which the socket is read directly into it
        self._reads_next_header = False  # see `_include_next_header`
        self._after_large = False
        self._large: LargeBody | None = None  # owns `_body`, unless the frame is part of a chunked message
        self._header: Header = (0, 0, 0, 0, 0, 0)
        self._greeted = False
        self._is_server = max_hello_bytes is not None
        self.max_frame_bytes = max_frame_bytes
        self.budget = budget
        # Limits the memory that is allocated before its data arrives. A peer earns more with each complete message.
        self._early = EarlyMemory(budget)
        self.messages = Assemblies(
            max_message_bytes,
            max_assemblies,
            budget,
            self._early,
            of_arguments=self._is_server,
        )
        self._assemblies = self.messages.by_stream
        self._max_hello_bytes = max_frame_bytes if max_hello_bytes is None else max_hello_bytes
        self.parts = False
        self.head = b""
        self.packed: PackedChunks | None = None
        self._keeps_compressed = False
        self._closed = False
        self.error: ProtocolError | None = None

    def target(self) -> memoryview:
        """Return the buffer that the next bytes from the socket should be read into."""
        if self._body is not None:
            if self._body_filled < self._direct_end:
                return self._body[self._body_filled : self._direct_end]
            return self._scratch
        return self._peek if self._assemblies or self._after_large else self._scratch

    def received(self, size: int, handlers: OnFrames) -> int:
        """Process `size` bytes that were written to `target()`, and pass each complete frame to its handler.

        Args:
            size: the number of bytes written.
            handlers: the handler for each frame type. Reading stops if one raises ProtocolError.

        Returns:
            The number of frames. Handlers may keep the bodies, which remain valid.
        """
        if self._closed:
            return 0
        try:
            if self._body is not None:
                return self._received_direct(size, handlers)
            self._after_large = False
            data = self._scratch[:size].tobytes()
            return self._split(self._rest + data if self._rest else data, handlers)
        except ProtocolError as error:
            self.fail(error)
            return 0

    def fail(self, error: BaseException) -> None:
        """Stop reading after a ProtocolError. Any other error is re-raised."""
        if not isinstance(error, ProtocolError):
            raise error
        self.error = error
        self.close()

    def feed(self, data: bytes) -> list[Frame]:
        """Parse `data` as if it had been read from the socket, and return the complete frames."""
        frames: list[Frame] = []
        collect = _Collector(frames)
        view = memoryview(data)
        while view and not self._closed:
            target = self.target()
            size = min(len(target), len(view))
            target[:size] = view[:size]
            self.received(size, collect)
            view = view[size:]
        return frames

    def keep_compressed(self) -> None:
        """Leave highly compressed chunks compressed.

        A message with such chunks gets the PACKED flag. Its frame handler must unpack `packed` before reading the body.
        """
        self._keeps_compressed = True
        self.parts = False  # the parts could only be joined after decompression

    def take_compressed(
        self, flags: int, method: int, stream: int, extra: int, body: bytes | memoryview
    ) -> None:
        """Handle a COMPRESSED frame by adding its chunk to a message. All limits are checked before decompression."""
        length = chunk_size(body)
        if length > self.max_frame_bytes:
            self._too_long(length)
        place, skipped = self._destination((length, CHUNK, flags, method, stream, extra), b"")
        assembly = self._assemblies[stream]
        offset = assembly.filled
        assembly.filled += length
        if assembly.body is None:  # there is no memory for the message
            return
        if self._keeps_compressed and is_worth_keeping(body):
            assembly.packed = assembly.packed or PackedChunks()
            assembly.packed.add(offset, place, body)
        else:
            place[:] = decompress_chunk(body)[skipped:]

    def drop(self, stream: int) -> None:
        """Discard a partly received message after its stream was reset."""
        self.messages.drop(stream)

    @property
    def progress(self) -> int:
        """A counter that changes as a partly received message grows, or 0 if no message is being received.

        The server uses this counter to detect stalled transfers.
        """
        # Adding 1 or the number of messages keeps the counter above 0 if only a header has arrived.
        if self._body is not None:
            return 1 + self._body_filled + self.messages.filled
        return len(self._assemblies) + self.messages.filled

    @property
    def is_in_large_message(self) -> bool:
        """Whether a large frame or a chunked message is being received."""
        return bool(self._assemblies) or (self._body is not None and len(self._body) >= LARGE_BYTES)

    def close(self) -> None:
        """Stop reading and release all memory."""
        self._closed, self._rest, self._body = True, b"", None
        self._end_large()
        for stream in list(self._assemblies):
            self.drop(stream)

    # `Splitter._split` in the base class calls the next four methods, from Python or from C.
    def _too_long(self, length: int) -> None:
        raise ProtocolError(
            f"the frame is {length:,} bytes, which exceeds the limit of {self.max_frame_bytes:,} bytes; "
            "send larger messages in chunks"
        )

    def _within(self, header: Header, body: bytes, handlers: OnFrames) -> int:
        """Append a frame to a partly received message, or call its handler if the frame is not part of one."""
        _, kind, flags, method, stream, extra = header
        if kind == CHUNK or (stream in self._assemblies and kind in _MESSAGE_FRAMES):
            place, skipped = self._destination(header, body)
            place[:] = body[skipped:]
            del place  # release the view; see _TAIL_BYTES
            return self._complete(header, handlers)
        if kind == RESET:
            self.drop(stream)
        handlers[kind](flags, method, stream, extra, body)
        return 1

    def _greet(self, data: bytes) -> None:
        """Raise ProtocolError if the first bytes received from the peer are not the start of an rpcfw handshake."""
        # Check for TLS first, because a TLS alert is shorter than a frame header.
        # The length field of a real HELLO can start with the same two bytes, so the frame type is checked too.
        if data[:2] in _TLS_RECORDS and len(data) > _TYPE_OFFSET and data[_TYPE_OFFSET] != HELLO:
            raise ProtocolError(
                "received TLS data on a plaintext connection; use a tls:// address on both sides"
            )
        if len(data) < HEADER_BYTES:
            return
        if self._is_server and _HTTP_REQUEST.match(data):
            raise UnexpectedHttp(
                "the peer does not speak rpcfw: it sent an HTTP request, but HTTP is not enabled here"
            )
        length, kind, _, _, _, extra = HEADER.unpack_from(data)
        if kind != HELLO or extra != MAGIC:
            problem = f"the peer does not speak rpcfw: the data received starts with {data[:16]!r}"
            if not self._is_server:
                problem += "; check the port, or use grpc:// for a gRPC server"
            raise ProtocolError(problem)
        if length > self._max_hello_bytes:
            problem = f"the handshake is {length:,} bytes, which exceeds the limit of {self._max_hello_bytes:,} bytes"
            if not self._is_server:
                problem += (
                    "; it lists the server's methods, so pass a higher limit to the client as "
                    "ConnectionOptions(settings=ConnectionLimits(max_frame_bytes=...))"
                )
            raise ProtocolError(problem)
        self._greeted = True

    def _begin_direct(self, header: Header, first: memoryview) -> None:
        """Start reading the rest of a frame directly into its final buffer."""
        self._rest = b""
        self._header = header
        body, skipped = self._destination(header, first)
        filled = self._body_filled = len(first) - skipped
        body[:filled] = first[skipped:]
        self._body, self._direct_end, self._reads_next_header = body, len(body), False
        _, kind, _, _, stream, _ = header
        if kind == CHUNK:
            self._include_next_header(stream, len(body))
        elif COPIES_WHILE_VIEWED and self._is_parted(stream):
            self._direct_end = max(0, len(body) - _TAIL_BYTES)

    def _is_parted(self, stream: int) -> bool:
        """Return whether the current message is being received in two parts.

        This is done for large messages that end with a binary value, so that the value gets its own buffer.
        """
        if self._large is not None:
            return bool(self._large.head)
        assembly = self._assemblies.get(stream)
        return assembly is not None and assembly.body is not None and bool(assembly.body.head)

    def _include_next_header(self, stream: int, size: int) -> None:
        """Extend the next socket read to include the header of the following frame, which saves a system call."""
        # The header is read into the message buffer, where it is later overwritten by the next chunk.
        assembly = self._assemblies[stream]
        if assembly.body is None:
            return
        # `filled` is an offset in the whole message, but `view` starts after `head`. For the first chunk, `filled` is
        # still 0, and the data belongs at the start of `view`.
        start = max(0, assembly.filled - len(assembly.body.head))
        end = start + size + HEADER_BYTES
        if end <= len(assembly.body.view):
            self._body = assembly.body.view[start:end]
            self._direct_end = end - start
            self._reads_next_header = True

    def _received_direct(self, size: int, handlers: OnFrames) -> int:
        """Process bytes that were read for a large frame."""
        # The bytes are normally read directly into the frame's buffer. The end of the frame and any frames after it may
        # be read into the shared read buffer instead.
        body, filled = self._body, self._body_filled
        assert body is not None
        after = b""
        if filled >= self._direct_end:
            data, left = self._scratch[:size].tobytes(), len(body) - filled
            after, size = data[left:], min(size, left)
            body[filled : filled + size] = data[:left]
        self._body_filled = filled = filled + size
        if filled < len(body):
            return 0
        if self._reads_next_header:
            after = bytes(body[-HEADER_BYTES:])
        # Release both references to the view before the frame is delivered, to avoid a copy; see `_TAIL_BYTES`.
        self._body = body = None
        frames = self._finish_direct(handlers)
        return frames + self._split(after, handlers) if after and not self._closed else frames

    def _finish_direct(self, handlers: OnFrames) -> int:
        header = self._header
        length, kind, _, _, stream, _ = header
        if kind == CHUNK or (stream in self._assemblies and kind in _MESSAGE_FRAMES):
            return self._complete(header, handlers)
        if kind == RESET:
            self.drop(stream)
        large = self._end_large()
        assert large is not None
        # `earn` returns True if another large message is likely. `target` then keeps the next read short.
        self._after_large = self._early.earn(length)
        self._deliver(header, large, handlers)
        return 1

    def _end_large(self) -> LargeBody | None:
        """Release the memory budget held by the current large frame, and return the frame's body.

        If the frame's handler keeps the body, the handler must count it against the budget.
        """
        large, self._large = self._large, None
        if large is not None and large.preallocated_bytes:
            self._early.give(large.preallocated_bytes)
        return large

    def _destination(self, header: Header, first: bytes | memoryview) -> tuple[memoryview, int]:
        """Return the buffer for the body of a frame, and the number of bytes to skip at the start of `first`.

        `first` is the part of the body received so far. The skipped bytes are already stored in `LargeBody.head`.
        """
        # If the frame is part of a chunked message, the buffer is a slice of that message's buffer. Otherwise a new
        # buffer is allocated.
        length, kind, flags, _, stream, extra = header
        if kind == CHUNK and stream not in self._assemblies:
            self.messages.begin(stream, extra, first, may_part=self.parts)
        if stream in self._assemblies and kind in _MESSAGE_FRAMES:
            return self.messages.place(stream, kind, length)
        may_part = (
            self.parts
            and length >= LARGE_BYTES
            and kind in _PARTED_FRAME_TYPES
            and not flags & _UNPARTED_FLAGS
        )
        preallocate = self._early.take(length, len(first))
        large = self._large = LargeBody(length, first, preallocate=preallocate, may_part=may_part)
        return large.view, len(large.head)

    def _complete(self, header: Header, handlers: OnFrames) -> int:
        """Count a received part of a chunked message. Deliver the message and return 1 if it is complete, or else 0."""
        length, kind, flags, method, stream, extra = header
        assembly = self._assemblies.get(stream)
        if assembly is None:
            return 0
        assembly.filled += length
        if kind == CHUNK:
            return 0
        self.drop(stream)
        self._after_large = self._early.earn(assembly.total)
        if assembly.body is None:
            handlers[kind](
                flags | UNKEPT, method, stream, extra, UNALLOCATED if assembly.allocation_failed else b""
            )
        elif assembly.packed is not None:
            self.packed = assembly.packed
            try:
                handlers[kind](flags | PACKED, method, stream, extra, assembly.body.whole())
            finally:
                self.packed = None
        else:
            self._deliver(header, assembly.body, handlers)
        return 1

    def _deliver(self, header: Header, large: LargeBody, handlers: OnFrames) -> None:
        _, kind, flags, method, stream, extra = header
        body = large.whole()
        if large.head:
            if kind in _PARTED_FRAME_TYPES and not flags & _UNPARTED_FLAGS:
                flags, self.head = flags | PARTED, large.head
            else:  # the frame turned out not to allow parts, so join them
                body = memoryview(large.head + body)
        handlers[kind](flags, method, stream, extra, body)
        self.head = b""


class _Collector:
    """Frame handlers that append every frame to a list."""

    def __init__(self, frames: list[Frame]) -> None:
        self._frames = frames

    def __getitem__(self, kind: int, /) -> OnFrame:
        return lambda flags, method, stream, extra, body: self._frames.append(
            (kind, flags, method, stream, extra, body)
        )
