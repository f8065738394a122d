"""In-memory transport for tests and for services that share a process and an event loop.

Links behave like sockets (partial reads, write limits, end of stream, resets) but are deterministic. Names are scoped
to a `MemoryTransport` instance, so the client and the server must use the same one.
"""

import asyncio
import errno
from collections import deque
from collections.abc import Callable, Iterable
from contextvars import Context, copy_context

from rpcfw._core.endpoint import Endpoint
from rpcfw.errors import Code, Origin, RpcError
from rpcfw.transport.failure import unlistenable, unreachable
from rpcfw.transport.link import Link, Listener, ReceiverFactory

MAX_TURN_BYTES = 262_144
"""Maximum number of bytes that a link delivers per event loop iteration, so that other callbacks can run."""
_HIGH_WATER_BYTES = 65_536


class MemoryTransport:
    """An in-memory transport for ``mem://name`` endpoints.

    The client and the server must use the same instance and the same event loop.

    Example:
        ```python
        transports = {"mem": MemoryTransport()}
        async with rpcfw.serve(Shop(), listen="mem://shop", transports=transports):
            client = rpcfw.connect("mem://shop", transports=transports)
        ```
    """

    def __init__(self) -> None:
        self._listeners: dict[str, MemoryListener] = {}

    async def connect(self, endpoint: Endpoint, receiver: ReceiverFactory) -> Link:
        """Connect to a ``mem://`` endpoint. Raises RpcError if the endpoint has no listener on this event loop."""
        listener = self._listeners.get(endpoint.host)
        if listener is None:
            error = ConnectionRefusedError(errno.ECONNREFUSED, "no server is listening on this name")
            check = "start the server first, and use the same MemoryTransport on both sides"
            raise unreachable(endpoint, error, check) from error
        loop = asyncio.get_running_loop()
        if loop is not listener.loop:
            message = f"{endpoint.address} belongs to a different event loop; use tcp:// or unix:// instead"
            raise RpcError(Code.FAILED_PRECONDITION, message, origin=Origin.LOCAL, executed=False)
        near = MemoryLink(loop, endpoint, copy_context())
        far = MemoryLink(loop, endpoint, listener.context.copy())
        near.join(far)
        loop.call_soon(listener.accept, far, context=far.context)  # before any data can arrive
        try:
            near.open(receiver)
        except BaseException:
            near.abort()
            raise
        return near

    async def listen(self, endpoint: Endpoint, receiver: ReceiverFactory) -> Listener:
        """Listen on a ``mem://`` endpoint. Raises OSError if the name is in use."""
        name = endpoint.host
        if name in self._listeners:
            error = OSError(errno.EADDRINUSE, "the name is already in use")
            raise unlistenable(endpoint, error, "close the existing listener, or choose another name")
        listener = MemoryListener(endpoint, receiver, lambda: self._listeners.pop(name))
        self._listeners[name] = listener
        return listener


class MemoryListener:
    """A listener for one ``mem://`` name."""

    def __init__(self, endpoint: Endpoint, receiver: ReceiverFactory, free: Callable[[], object]) -> None:
        """Create a listener. `free` is called once on close to release the name."""
        self.endpoint = endpoint
        self.loop = asyncio.get_running_loop()
        self.context = copy_context()
        self._receiver = receiver
        self._free = free
        self._closed = asyncio.Event()

    def accept(self, link: MemoryLink) -> None:
        """Accept an in-memory connection by creating its asyncio protocol. If that fails, the connection is reset."""
        try:
            link.open(self._receiver)
        except Exception as error:
            link.fail(error, "failed to create the protocol for an accepted connection")

    def close(self) -> None:
        """Stop listening and release the ``mem://`` name. Existing links stay open."""
        if not self._closed.is_set():
            self._closed.set()
            self._free()

    async def wait_closed(self) -> None:
        """Wait until `close` is called."""
        await self._closed.wait()


class MemoryLink(asyncio.Transport):
    """An asyncio transport for one end of an in-memory connection.

    Written data counts toward the write buffer size until the peer has read it.
    """

    _peer: MemoryLink

    def __init__(self, loop: asyncio.AbstractEventLoop, endpoint: Endpoint, context: Context) -> None:
        """Create one end of an in-memory connection. Protocol callbacks run in the given `contextvars` context."""
        super().__init__({"peername": endpoint.address, "sockname": endpoint.address})
        self.context = context
        self._loop = loop
        self._receiver: asyncio.BufferedProtocol | None = None
        self._inbox: deque[bytes | memoryview] = deque()
        self._inbox_bytes = 0
        self._eof_pending = False  # the peer has closed, and `eof_received` has not been called yet
        self._scheduled = False
        self._reading_paused = False
        self._writing_paused = False
        self._closing = False
        self._lost = False
        self._high, self._low = write_buffer_limits()

    def join(self, peer: MemoryLink) -> None:
        """Connect this end of the link to its peer."""
        self._peer = peer
        peer._peer = self

    def open(self, receiver: ReceiverFactory) -> None:
        """Create the asyncio protocol that handles this connection, and call its `connection_made`."""
        self._receiver = receiver()
        self._receiver.connection_made(self)

    # ------------------------------------------------------------------------------------------- writing

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Queue data for delivery to the peer. Mutable buffers are copied."""
        owned = data if isinstance(data, bytes) else memoryview(data).tobytes()
        if self._closing or self._peer._closing or not owned:
            return
        self._peer._take(owned)
        if self._peer._inbox_bytes > self._high:
            self._pause_writing()

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview]) -> None:
        """Queue several buffers for delivery to the peer."""
        for data in list_of_data:
            self.write(data)

    def get_write_buffer_size(self) -> int:
        """Return the number of bytes that the peer has not read yet."""
        return self._peer._inbox_bytes

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the write buffer limits. Omitted limits use asyncio's defaults."""
        self._high, self._low = write_buffer_limits(high, low)
        if self._peer._inbox_bytes > self._high:
            self._pause_writing()

    def _pause_writing(self) -> None:
        if not self._writing_paused and self._receiver is not None:
            self._writing_paused = True
            self._notify(self._receiver.pause_writing)

    def _drained(self) -> None:
        """Called after the peer has read buffered data. Resumes writing or finishes closing the link, if possible."""
        if self._writing_paused and self._peer._inbox_bytes <= self._low and not self._closing:
            self._writing_paused = False
            if self._receiver is not None:
                self.context.run(self._notify, self._receiver.resume_writing)
        if self._closing and not self._peer._inbox:
            self._lose(None)

    def _notify(self, callback: Callable[[], None]) -> None:
        try:
            callback()
        except Exception as error:
            self._report(error, f"protocol.{callback.__name__}() failed")

    # ------------------------------------------------------------------------------------------- reading

    def pause_reading(self) -> None:
        """Stop passing incoming data to the connection's protocol until `resume_reading` is called."""
        self._reading_paused = True

    def resume_reading(self) -> None:
        """Resume passing incoming data to the connection's protocol after `pause_reading`."""
        self._reading_paused = False
        self._wake()

    def is_reading(self) -> bool:
        """Return whether the link is delivering data, meaning that it is neither paused nor closing."""
        return not self._reading_paused and not self._closing

    def _take(self, data: bytes) -> None:
        self._inbox.append(data)
        self._inbox_bytes += len(data)
        self._wake()

    def _wake(self) -> None:
        if not self._scheduled and self.is_reading() and (self._inbox or self._eof_pending):
            self._scheduled = True
            self._loop.call_soon(self._deliver, context=self.context)

    def _deliver(self) -> None:
        self._scheduled = False
        receiver = self._receiver
        if receiver is None:
            return
        left = MAX_TURN_BYTES
        try:
            while self._inbox and left > 0 and self.is_reading():
                buffer = memoryview(receiver.get_buffer(self._inbox_bytes))
                if not buffer.nbytes:
                    raise RuntimeError("get_buffer() returned an empty buffer")
                filled = self._fill(buffer, left)
                left -= filled
                receiver.buffer_updated(filled)
                self._peer._drained()
            if self._eof_pending and not self._inbox and self.is_reading():
                self._eof_pending = False
                if not receiver.eof_received():
                    self.close()
        except Exception as error:
            self.fail(error, "the protocol failed to process received data")
        self._wake()

    def _fill(self, buffer: memoryview, limit: int) -> int:
        """Move received, unread bytes into the protocol's read buffer, and return how many were moved."""
        room = min(buffer.nbytes, limit)
        filled = 0
        while self._inbox and filled < room:
            chunk = self._inbox[0]
            size = min(len(chunk), room - filled)
            if size == len(chunk):
                buffer[filled : filled + size] = chunk
                self._inbox.popleft()
            else:
                rest = memoryview(chunk)
                buffer[filled : filled + size] = rest[:size]
                self._inbox[0] = rest[size:]
            filled += size
        self._inbox_bytes -= filled
        return filled

    # ------------------------------------------------------------------------------------------- closing

    def is_closing(self) -> bool:
        """Return whether this end is closing or closed. After the peer's `close`, this end first reads to EOF."""
        return self._closing

    def close(self) -> None:
        """Deliver queued data, then close both ends."""
        if self._closing:
            return
        self._closing = True
        peer = self._peer
        if peer._closing:
            peer._lose(None)  # the peer was waiting for this end to read its remaining data
        else:
            peer._eof_pending = True
            peer._wake()
        if not peer._inbox:
            self._lose(None)

    def abort(self) -> None:
        """Discard queued data and close both ends at once."""
        self._break(None)

    def fail(self, error: Exception, message: str) -> None:
        """Report an exception from a protocol callback to the event loop, and abort the connection."""
        self._report(error, message)
        self._break(error)

    def _break(self, error: Exception | None) -> None:
        self._lose(error)
        self._peer._lose(ConnectionResetError(errno.ECONNRESET, "connection reset by peer"))

    def _lose(self, error: Exception | None) -> None:
        self._closing = True
        self._inbox.clear()
        self._inbox_bytes = 0
        if not self._lost:
            self._lost = True
            self._loop.call_soon(self._connection_lost, error, context=self.context)

    def _connection_lost(self, error: Exception | None) -> None:
        if self._receiver is not None:
            self._receiver.connection_lost(error)

    def _report(self, error: Exception, message: str) -> None:
        self._loop.call_exception_handler({"message": message, "exception": error, "transport": self})


def write_buffer_limits(high: int | None = None, low: int | None = None) -> tuple[int, int]:
    """Validate and return the high and low water marks of a write buffer. Omitted limits use asyncio's defaults."""
    if high is None:
        high = _HIGH_WATER_BYTES if low is None else 4 * low
    if low is None:
        low = high // 4
    if not high >= low >= 0:
        raise ValueError(f"write buffer limits must satisfy high >= low >= 0, got high={high} and low={low}")
    return high, low
