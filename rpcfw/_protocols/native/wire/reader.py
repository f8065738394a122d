"""Turns bytes into frames, and has large bodies read straight to their place.

No I/O: the caller reads into `target()` and says how much arrived. Each frame goes to the handler of its type. Every
size is checked before memory is taken for it. Messages in chunks are joined in `assembly`, memory is counted in
`budget`. After h11's reader. Buffers of the right size avoid copies, which would take most of the time.
"""

from __future__ import annotations

from rpcfw._core.budget import LARGE_BYTES, Budget, EarlyMemory
from rpcfw._core.speedups import Splitter
from rpcfw._core.speedups.plain import Header, OnFrame, OnFrames
from rpcfw._protocols.native.wire.assembly import Assemblies
from rpcfw._protocols.native.wire.frames import (
    CHUNK,
    ERROR,
    HEADER,
    HEADER_BYTES,
    HELLO,
    ITEMS,
    MAGIC,
    METADATA,
    PARTED,
    REPLY,
    REQUEST,
    RESET,
    UNALLOCATED,
    UNKEPT,
    Frame,
)
from rpcfw._protocols.native.wire.large import LargeBody
from rpcfw.errors import ProtocolError

SCRATCH_BYTES = 64 * 1024
_PEEK_BYTES = 4096
"""How much is read at a time between the chunks of a message, and after a large one, so that the next chunk or message
can be read to its place.
"""
_TAIL_BYTES = 256
"""The end of a body in parts is read apart: the caller holds a view of the buffer that it reads to, and `bytes`
to which there is a view cannot be given out without a copy."""
_OF_MESSAGES = frozenset((CHUNK, REQUEST, REPLY, ITEMS))
"""Frames that carry a message or part of one. Others may come between the chunks of a message."""
_PARTED = frozenset((REQUEST, REPLY))
"""Frames whose body may be received in parts, unless it begins with something else than a value."""
_BEGINS_OTHERWISE = METADATA | ERROR

_Header = Header
_TLS_RECORDS = (b"\x15\x03", b"\x16\x03")
"""How an alert and a handshake of TLS begin."""
_TYPE_PLACE = 4
"""Where a header has the type of its frame."""


class FrameReader(Splitter):
    """Turns what a peer sends into frames.

    Args:
        scratch: the buffer that reads go to; connections of one loop may share one, as each read is handled at once.
        max_frame_bytes: largest body of one frame.
        max_message_bytes: largest message joined from chunks.
        max_assemblies: how many chunked messages may be on their way at a time.
        budget: memory for chunked messages, shared with other readers.
        max_hello_bytes: largest body of the first frame, if a stranger may send less than others.

    Attributes:
        parts: set it to receive a large REQUEST or REPLY that ends with a binary value in parts: its frame comes with
            the flag PARTED, the `bytes` of that value as its body, and what goes before in `head`.
        head: see `parts`.
        error: what the peer did wrong; the frames before it are still good, nothing after it is read.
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
        self._rest = b""
        self._body: memoryview | None = None
        self._body_filled = 0
        self._direct_end = 0
        self._ahead = False
        self._after_large = False
        self._large: LargeBody | None = None
        self._header: _Header = (0, 0, 0, 0, 0, 0)
        self._greeted = False
        self.max_frame_bytes = max_frame_bytes
        self.budget = budget
        self._early = EarlyMemory(budget)
        self._messages = Assemblies(
            max_message_bytes,
            max_assemblies,
            budget,
            self._early,
            of_arguments=max_hello_bytes is not None,  # strangers come to servers, which read arguments
        )
        self._assemblies = self._messages.by_stream
        self._max_hello_bytes = max_frame_bytes if max_hello_bytes is None else max_hello_bytes
        self.parts = False
        self.head = b""
        self._closed = False
        self.error: ProtocolError | None = None

    def target(self) -> memoryview:
        """Where the next bytes are to be written."""
        if self._body is not None:
            if self._body_filled < self._direct_end:
                return self._body[self._body_filled : self._direct_end]
            return self._scratch
        return self._peek if self._assemblies or self._after_large else self._scratch

    def received(self, size: int, handlers: OnFrames) -> int:
        """Take `size` bytes that were written to `target()` and give each frame they complete to its handler.

        Args:
            size: how many bytes.
            handlers: by frame type. One that raises ProtocolError ends the reading.

        Returns the number of frames. Bodies stay valid for as long as they are kept.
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
        """Read nothing more, as the peer broke a rule. Any other error is raised."""
        if not isinstance(error, ProtocolError):
            raise error
        self.error = error
        self.close()

    def feed(self, data: bytes) -> list[Frame]:
        """Take bytes from anywhere, for tests and datagrams: `target` and `received` until all are taken."""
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

    def drop(self, stream: int) -> None:
        """Forget a message on its way, because its sender reset the stream and will send no more of it."""
        self._messages.drop(stream)

    @property
    def progress(self) -> int:
        """Changes while a message or a large frame is arriving, 0 when none is: shows which one has stalled."""
        if self._body is not None:
            return 1 + self._body_filled + self._messages.filled
        return len(self._assemblies) + self._messages.filled

    @property
    def is_in_large_message(self) -> bool:
        """Whether a large frame, or a message in chunks, is on its way."""
        return bool(self._assemblies) or (self._body is not None and len(self._body) >= LARGE_BYTES)

    def close(self) -> None:
        """Give back all memory; nothing more is read."""
        self._closed, self._rest, self._body = True, b"", None
        self._end_large()
        for stream in list(self._assemblies):
            self.drop(stream)

    def _too_long(self, length: int) -> None:
        raise ProtocolError(
            f"a frame of {length:,} bytes is over the limit of {self.max_frame_bytes:,}; send larger messages in chunks"
        )

    def _within(self, header: _Header, body: bytes, handlers: OnFrames) -> int:
        """Take a whole frame that is a chunk, or comes while messages arrive in chunks."""
        _, kind, flags, method, stream, extra = header
        if kind == CHUNK or (stream in self._assemblies and kind in _OF_MESSAGES):
            place, skipped = self._destination(header, body)
            place[:] = body[skipped:]
            del place  # a view, see _TAIL_BYTES
            return self._complete(header, handlers)
        if kind == RESET:
            self.drop(stream)
        handlers[kind](flags, method, stream, extra, body)
        return 1

    def _greet(self, data: bytes) -> None:
        """Check the first bytes: an alert of TLS, after which nothing follows, has fewer than a header."""
        if data[:2] in _TLS_RECORDS and len(data) > _TYPE_PLACE and data[_TYPE_PLACE] != HELLO:
            raise ProtocolError(
                "the peer speaks TLS, and this side does not: the address of a TLS server starts with tls://"
            )
        if len(data) < HEADER_BYTES:
            return
        length, kind, _, _, _, extra = HEADER.unpack_from(data)
        if kind != HELLO or extra != MAGIC:
            raise ProtocolError(f"the peer does not speak rpcfw: its first bytes are {data[:16]!r}")
        if length > self._max_hello_bytes:
            raise ProtocolError(f"a HELLO of {length:,} bytes is over the limit of {self._max_hello_bytes:,}")
        self._greeted = True

    def _begin_direct(self, header: _Header, first: memoryview) -> None:
        """Read the rest of a frame straight to where its body belongs."""
        self._rest = b""
        self._header = header
        body, skipped = self._destination(header, first)
        filled = self._body_filled = len(first) - skipped
        body[:filled] = first[skipped:]
        self._body, self._direct_end, self._ahead = body, len(body), False
        if header[1] == CHUNK:
            self._reach_ahead(header[4], len(body))
        elif self._is_parted(header[4]):
            self._direct_end = max(0, len(body) - _TAIL_BYTES)

    def _is_parted(self, stream: int) -> bool:
        """Whether the frame that is being read ends a body that is received in parts."""
        if self._large is not None:
            return bool(self._large.head)
        assembly = self._assemblies.get(stream)
        return assembly is not None and assembly.body is not None and bool(assembly.body.head)

    def _reach_ahead(self, stream: int, size: int) -> None:
        """Read the next header with the chunk, to where the next chunk will go, which saves reading it by itself."""
        assembly = self._assemblies[stream]
        if assembly.body is None:
            return
        start = max(0, assembly.filled - len(assembly.body.head))
        end = start + size + HEADER_BYTES
        if end <= len(assembly.body.view):
            self._body, self._direct_end, self._ahead = assembly.body.view[start:end], end - start, True

    def _received_direct(self, size: int, handlers: OnFrames) -> int:
        """Bytes came for the frame that is read to where its body belongs, or its tail, and more, to the scratch."""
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
        if self._ahead:
            after = bytes(body[-HEADER_BYTES:])
        self._body = body = None
        frames = self._finish_direct(handlers)
        return frames + self._split(after, handlers) if after and not self._closed else frames

    def _finish_direct(self, handlers: OnFrames) -> int:
        header = self._header
        _, kind, _, _, stream, _ = header
        if kind == CHUNK or (stream in self._assemblies and kind in _OF_MESSAGES):
            return self._complete(header, handlers)
        if kind == RESET:
            self.drop(stream)
        large = self._end_large()
        assert large is not None
        self._after_large = self._early.earn(header[0])
        self._deliver(header, large, handlers)
        return 1

    def _end_large(self) -> LargeBody | None:
        """The frame with a buffer of its own has ended. Its handler counts the memory that it keeps."""
        large, self._large = self._large, None
        if large is not None and large.taken:
            self._early.give(large.taken)
        return large

    def _destination(self, header: _Header, first: bytes | memoryview) -> tuple[memoryview, int]:
        """Where a frame's body belongs: its place in the message it is part of, or a buffer of its own.

        Also returns how many of the body's first bytes, of which there are `first`, do not belong there.
        """
        length, kind, flags, _, stream, extra = header
        if kind == CHUNK and stream not in self._assemblies:
            self._messages.begin(stream, extra, first, may_part=self.parts)
        if stream in self._assemblies and kind in _OF_MESSAGES:
            return self._messages.place(stream, kind, length)
        may_part = self.parts and length >= LARGE_BYTES and kind in _PARTED and not flags & _BEGINS_OTHERWISE
        taken = self._early.take(length, len(first))
        large = self._large = LargeBody(length, first, taken=taken, may_part=may_part)
        return large.view, len(large.head)

    def _complete(self, header: _Header, handlers: OnFrames) -> int:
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
                flags | UNKEPT, method, stream, extra, UNALLOCATED if assembly.unallocated else b""
            )
        else:
            self._deliver(header, assembly.body, handlers)
        return 1

    def _deliver(self, header: _Header, large: LargeBody, handlers: OnFrames) -> None:
        _, kind, flags, method, stream, extra = header
        body = large.whole()
        if large.head:
            if kind in _PARTED and not flags & _BEGINS_OTHERWISE:
                flags, self.head = flags | PARTED, large.head
            else:  # its chunks only looked like a value that may be received in parts
                body = memoryview(large.head + body)
        handlers[kind](flags, method, stream, extra, body)
        self.head = b""


class _Collector:
    """Handlers that put every frame into a list."""

    def __init__(self, frames: list[Frame]) -> None:
        self._frames = frames

    def __getitem__(self, kind: int, /) -> OnFrame:
        return lambda flags, method, stream, extra, body: self._frames.append(
            (kind, flags, method, stream, extra, body)
        )
