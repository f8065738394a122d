"""Reassembles chunked messages by writing each chunk to its position in the message's buffer.

If there is no memory for a message, it is read and discarded. Only its call fails, and the connection stays open.
"""

from collections.abc import Callable

from rpcfw._core.budget import LARGE_BYTES, Budget, EarlyMemory
from rpcfw._protocols.native.wire.frames import CHUNK, FRAME_NAMES
from rpcfw._protocols.native.wire.large import LargeBody, lazy_buffer
from rpcfw._protocols.native.wire.packed import PackedChunks
from rpcfw.errors import ProtocolError


class Assembly:
    """The buffer and progress of one large message that is being reassembled from chunks.

    Attributes:
        total: the size of the message.
        body: the buffer, or None if there was no memory for it.
        filled: the number of bytes received so far.
        held: the number of bytes reserved from the memory budget. For a lazily allocated buffer, this is the number of
            bytes received.
        allocation_failed: whether the message was discarded because the operating system could not allocate the buffer.
        packed: the chunks that are still compressed, if there are any.
    """

    __slots__ = ("allocation_failed", "body", "filled", "held", "packed", "total")

    def __init__(self, total: int, body: LargeBody | None) -> None:
        self.total = total
        self.body = body
        self.allocation_failed = body is None
        self.filled = 0
        self.packed: PackedChunks | None = None
        self.held = 0 if body is None else body.preallocated_bytes


class Assemblies:
    """Reassembles the large messages that arrive in chunks on one connection.

    Args:
        max_message_bytes: the maximum size of a message.
        most: the maximum number of chunked messages in progress.
        budget: the memory budget for the messages.
        early: the part of the budget that may be allocated up front.
        of_arguments: whether the messages carry arguments rather than results.

    Attributes:
        by_stream: the messages in progress, by stream ID.
        promised_bytes: returns how much of those messages is kept even if the budget is exhausted.
    """

    __slots__ = (
        "_budget",
        "_early",
        "_max_message_bytes",
        "_most",
        "_of_arguments",
        "by_stream",
        "promised_bytes",
    )

    def __init__(
        self, max_message_bytes: int, most: int, budget: Budget, early: EarlyMemory, *, of_arguments: bool
    ) -> None:
        self._max_message_bytes = max_message_bytes
        self._most = most
        self._budget = budget
        self._early = early
        self._of_arguments = of_arguments
        self.by_stream: dict[int, Assembly] = {}
        self.promised_bytes: Callable[[], int] = lambda: 0

    @property
    def filled(self) -> int:
        """The total number of bytes received for all messages in progress."""
        return sum(assembly.filled for assembly in self.by_stream.values())

    def begin(self, stream: int, total: int, first: bytes | memoryview, *, may_part: bool) -> Assembly:
        """Start a message when its first chunk arrives.

        Args:
            stream: the stream ID.
            total: the size of the message.
            first: the bytes received so far.
            may_part: whether the message may be split into a prefix and a trailing binary value; see `LargeBody`.

        Raises:
            ProtocolError: the message is too large, or too many are in progress.
        """
        if stream == 0:
            raise ProtocolError("invalid stream ID 0 in CHUNK frame")
        if total > self._max_message_bytes:
            raise ProtocolError(
                f"stream {stream}: the message is {total:,} bytes, "
                f"which exceeds the limit of {self._max_message_bytes:,} bytes"
            )
        if len(self.by_stream) >= self._most:
            raise ProtocolError(f"the peer sent more than {self._most} chunked messages concurrently")
        preallocate = self._early.take(total, len(first))
        body = None
        try:
            body = LargeBody(
                total,
                first,
                preallocate=preallocate,
                may_part=may_part and total >= LARGE_BYTES,
                of_arguments=self._of_arguments,
            )
        except MemoryError, OSError:  # the message is discarded and its call rejected
            if preallocate:
                self._early.give(total)
        assembly = self.by_stream[stream] = Assembly(total, body)
        return assembly

    def place(self, stream: int, kind: int, length: int) -> tuple[memoryview, int]:
        """Return the buffer that the next chunk of a message should be read into.

        The result also includes the number of bytes to skip at the start of the chunk. Raises ProtocolError if the
        chunk has the wrong length.
        """
        assembly = self.by_stream[stream]
        left = assembly.total - assembly.filled
        # A CHUNK must leave at least one byte for the message's final frame, which must fill it exactly.
        if (length >= left) if kind == CHUNK else (length != left):
            name = FRAME_NAMES[kind] if kind < len(FRAME_NAMES) else str(kind)
            raise ProtocolError(
                f"stream {stream}: invalid {name} frame length of {length:,} bytes; "
                f"the message has {left:,} bytes remaining"
            )
        body = assembly.body
        # Unless the whole body was reserved up front, each chunk must reserve its own memory.
        if body is None or not (body.preallocated_bytes or self._reserve(assembly, length)):
            return lazy_buffer(length), 0  # the message is discarded, so read into a throwaway buffer
        # If a message ends in a large binary value, `body.view` may hold only that value. The bytes before it are
        # already in `body.head`. With a head of 5 bytes, `start` is -5 for the first chunk, so 5 bytes are skipped.
        start = assembly.filled - len(body.head)
        skipped = max(0, -start)
        return body.view[start + skipped : start + length], skipped

    def drop(self, stream: int) -> None:
        """Stop tracking a chunked message, because it is complete or its call was cancelled."""
        assembly = self.by_stream.pop(stream, None)
        if assembly is None:
            return
        if assembly.body is not None and assembly.body.preallocated_bytes:
            self._early.give(assembly.held)
        else:
            self._budget.give(assembly.held)

    def _reserve(self, assembly: Assembly, size: int) -> bool:
        """Reserve memory from the budget for part of a message. If the budget is exhausted, discard the message."""
        if self._budget.take(size):
            assembly.held += size
            return True
        held = sum(each.held for each in self.by_stream.values())
        if held + size <= min(self.promised_bytes(), self._budget.limit):
            self._budget.take_anyway(size)
            assembly.held += size
            return True
        assembly.body = assembly.packed = None
        self._budget.give(assembly.held)
        assembly.held = 0
        return False
