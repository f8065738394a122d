"""Messages that arrive in chunks: each chunk goes to its place in the buffer of the whole.

A message for which there is no memory is read past, so that the connection goes on and only its call fails.
"""

from __future__ import annotations

from rpcfw._core.budget import LARGE_BYTES, Budget, EarlyMemory
from rpcfw._protocols.native.wire.frames import CHUNK, FRAME_NAMES
from rpcfw._protocols.native.wire.large import LargeBody, lazy_buffer
from rpcfw.errors import ProtocolError


class Assembly:
    """A message on its way in chunks.

    Attributes:
        total: its size.
        body: its buffer; None once there was no memory for it.
        filled: how much of it has come.
        held: how much memory it counts for. A buffer that takes memory only as it is filled counts as far as it is.
        unallocated: whether it was the system that had no memory, and not the budget.
    """

    __slots__ = ("body", "filled", "held", "total", "unallocated")

    def __init__(self, total: int, body: LargeBody | None) -> None:
        self.total = total
        self.body = body
        self.unallocated = body is None
        self.filled = 0
        self.held = 0 if body is None else body.taken


class Assemblies:
    """The messages of one connection that arrive in chunks.

    Args:
        max_message_bytes: largest message.
        most: how many may be on their way at a time.
        budget: memory for them.
        early: that of it which is taken at once.
        of_arguments: whether they carry arguments, and not results.

    Attributes:
        by_stream: those on their way.
    """

    __slots__ = ("_budget", "_early", "_max_message_bytes", "_most", "_of_arguments", "by_stream")

    def __init__(
        self, max_message_bytes: int, most: int, budget: Budget, early: EarlyMemory, *, of_arguments: bool
    ) -> None:
        self._max_message_bytes = max_message_bytes
        self._most = most
        self._budget = budget
        self._early = early
        self._of_arguments = of_arguments
        self.by_stream: dict[int, Assembly] = {}

    @property
    def filled(self) -> int:
        """How much of all of them has come."""
        return sum(assembly.filled for assembly in self.by_stream.values())

    def begin(self, stream: int, total: int, first: bytes | memoryview, *, may_part: bool) -> Assembly:
        """The first chunk of a message has come.

        Args:
            stream: its number.
            total: the size of the message.
            first: what has come of it.
            may_part: whether it may be received in parts.

        Raises:
            ProtocolError: it is too large, or there are too many.
        """
        if stream == 0:
            raise ProtocolError("a CHUNK came in stream 0, which carries no messages")
        if total > self._max_message_bytes:
            raise ProtocolError(
                f"stream {stream}: a message of {total:,} bytes is over the limit of {self._max_message_bytes:,}"
            )
        if len(self.by_stream) >= self._most:
            raise ProtocolError(f"more than {self._most} chunked messages at a time")
        taken = self._early.take(total, len(first))
        body = None
        try:
            body = LargeBody(
                total,
                first,
                taken=taken,
                may_part=may_part and total >= LARGE_BYTES,
                of_arguments=self._of_arguments,
            )
        except (MemoryError, OSError):  # it is read past, and its call refused
            if taken:
                self._early.give(total)
        assembly = self.by_stream[stream] = Assembly(total, body)
        return assembly

    def place(self, stream: int, kind: int, length: int) -> tuple[memoryview, int]:
        """Where the body of a frame belongs that carries part of a message, or its end.

        Also returns how many of its first bytes do not belong there. Raises ProtocolError for a wrong length.
        """
        assembly = self.by_stream[stream]
        left = assembly.total - assembly.filled
        if (length >= left) if kind == CHUNK else (length != left):
            name = FRAME_NAMES[kind] if kind < len(FRAME_NAMES) else str(kind)
            raise ProtocolError(
                f"stream {stream}: a {name} of {length:,} bytes where {left:,} bytes of the message were left"
            )
        body = assembly.body
        if body is None or not (body.taken or self._hold(assembly, length)):
            return lazy_buffer(length), 0
        start = assembly.filled - len(body.head)
        skipped = max(0, -start)
        return body.view[start + skipped : start + length], skipped

    def drop(self, stream: int) -> None:
        """Forget a message: it is whole, or its sender has reset the stream and will send no more of it."""
        assembly = self.by_stream.pop(stream, None)
        if assembly is None:
            return
        if assembly.body is not None and assembly.body.taken:
            self._early.give(assembly.held)
        else:
            self._budget.give(assembly.held)

    def _hold(self, assembly: Assembly, size: int) -> bool:
        """Count memory for a message; where there is none, the message is read past."""
        if self._budget.take(size):
            assembly.held += size
            return True
        assembly.body = None
        self._budget.give(assembly.held)
        assembly.held = 0
        return False
