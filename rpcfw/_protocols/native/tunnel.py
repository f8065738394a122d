"""A `Link` whose bytes travel in the REFERENCE frames of another connection.

The holder of a reference opens a tunnel to its owner, and runs the ordinary protocol over it as the client. Calls on
references and callbacks therefore get all call kinds, flow control and cancellation from the same code.
"""

from collections.abc import Iterable
from typing import Any

from rpcfw._protocols.native.frame_writer import COPIED_BYTES
from rpcfw._protocols.native.references import Action
from rpcfw._protocols.native.session import Session
from rpcfw._protocols.native.wire.frames import REFERENCE


class Tunnel:
    """The link of an inner session. If the inner session fails, the outer one is closed too.

    Args:
        outer: The session that carries the bytes.
        inner: The session that uses this link.
        action: The direction of the frames that this end sends.
        number: The number that identifies the tunnel among those in the same direction.
    """

    def __init__(self, outer: Session, inner: Session, action: Action, number: int) -> None:
        self._outer, self.inner, self._action, self._number = outer, inner, action, number
        inner.connection_made(self)  # type: ignore[arg-type]  # a session only needs a `Link`
        if outer.writer.congested:
            inner.pause_writing()

    def feed(self, data: bytes) -> None:
        """Pass the body of a received frame to the inner session."""
        rest = memoryview(data)
        while rest and not self.inner.closed:
            buffer = self.inner.get_buffer(len(rest))
            size = min(len(buffer), len(rest))
            buffer[:size], rest = rest[:size], rest[size:]
            # `buffer_updated` may complete a large message that is stored in a `BytesIO` (`wire/large.py`).
            # `BytesIO.getvalue` copies the whole message while any view of it exists, so drop this view first.
            del buffer
            self.inner.buffer_updated(size)

    def write(self, data: bytes | bytearray | memoryview, /) -> None:
        if self._outer.closed:
            return
        writer, view = self._outer.writer, memoryview(data)
        # Bodies below `COPIED_BYTES` are small frames, which are never chunked and so stay in order.
        for start in range(0, len(view), COPIED_BYTES - 1):
            writer.send(
                REFERENCE, self._action, 0, self._number, 0, bytes(view[start : start + COPIED_BYTES - 1])
            )
        writer.flush()

    def writelines(self, parts: Iterable[bytes | bytearray | memoryview], /) -> None:
        self.write(b"".join(parts))

    def close(self) -> None:
        self._outer.close(f"a call on a reference failed: {self.inner.reason}")

    abort = close

    def is_closing(self) -> bool:
        return self._outer.closed

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        # Hide the socket, because only the outer session may poll it.
        return default if name == "socket" else self._outer.link.get_extra_info(name, default)

    # `Link` requires the remaining methods. A tunnel has no buffer or socket: the outer session applies backpressure.
    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def pause_reading(self) -> None:
        pass

    def resume_reading(self) -> None:
        pass
