"""`SimLink`, an asyncio stream transport over a simulated `TcpSocket`."""

# Protocol callbacks run in the context of the code that opened or accepted the connection. Only one is scheduled at a
# time, so shuffling the ready queue cannot reorder them. Lower layers simulate loss and delay.

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import Context

from rpcfw.testing._network.byte_queue import Data
from rpcfw.testing._network.tcp import TcpSocket
from rpcfw.transport.memory import write_buffer_limits

# The maximum size for one call of `data_received`, as in asyncio's socket transports.
_READ_BYTES = 262_144


class SimLink(asyncio.Transport):
    """The transport for one end of a simulated TCP connection."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        socket: TcpSocket,
        protocol: asyncio.BaseProtocol,
        context: Context,
        lost: Callable[[SimLink], None] = lambda link: None,
    ) -> None:
        """Create a transport for an open socket.

        Args:
            context: the context in which all protocol callbacks run.
            lost: a callback that runs after the protocol's `connection_lost`.
        """
        super().__init__({"peername": socket.remote, "sockname": socket.local, "socket": None})
        # `Network.create_connection` awaits this future, so that it returns after `connection_made`.
        self.made: asyncio.Future[None] = loop.create_future()
        self._loop = loop
        self._socket = socket
        self._protocol: asyncio.BaseProtocol | None = protocol
        self._context = context
        self._on_lost = lost
        self._buffer: deque[Data] = deque()
        self._buffered = 0
        self._high, self._low = write_buffer_limits()
        self._scheduled = self._connection_made_called = False
        self._reading_paused = self._writing_paused = False
        self._eof_requested = self._eof_delivered = False
        # While only `_closing` is set, buffered data is still being sent. `_ended` means that the socket is closed.
        self._closing = self._ended = False
        self._error: Exception | None = None
        socket.changed = self._wake
        self._wake()

    def __repr__(self) -> str:
        (here, port), (there, other) = self._socket.local, self._socket.remote
        state = "closing" if self._closing else "open"
        return f"<SimLink {here}:{port} to {there}:{other}, {state}>"

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Replace the transport's protocol."""
        self._protocol = protocol

    def get_protocol(self) -> asyncio.BaseProtocol:
        """Return the current protocol."""
        if self._protocol is None:
            raise RuntimeError("the connection is closed and has no protocol")
        return self._protocol

    # ------------------------------------------------------------------------------------------- writing

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Queue data for sending. The data is copied unless it is a `bytes` object."""
        if not isinstance(data, (bytes, bytearray, memoryview)):
            raise TypeError(f"data must be bytes, bytearray or memoryview, not {type(data).__name__}")
        if self._eof_requested:
            raise RuntimeError("cannot call write() after write_eof()")
        owned = data if isinstance(data, bytes) else memoryview(data).tobytes()
        if self._closing or not owned:
            return
        if self._socket.broken is not None:
            self._end(self._socket.broken)
            return
        if not self._buffer and len(owned) <= self._socket.room:
            self._socket.write(owned)
            return
        self._buffer.append(owned)
        self._buffered += len(owned)
        self._drain()
        self._maybe_pause_writing()

    def write_eof(self) -> None:
        """Close the write side after the buffered data is sent. Reading continues."""
        if not self._closing and not self._eof_requested:
            self._eof_requested = True
            self._drain()

    def can_write_eof(self) -> bool:
        """Return True, since TCP supports half-closing."""
        return True

    def get_write_buffer_size(self) -> int:
        """Return the number of bytes not yet passed to the simulated socket."""
        return self._buffered

    def get_write_buffer_limits(self) -> tuple[int, int]:
        """Return the low and high water marks of the write buffer."""
        return self._low, self._high

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the high and low water marks of the write buffer, with the same defaults as asyncio."""
        self._high, self._low = write_buffer_limits(high, low)
        self._maybe_pause_writing()

    def _maybe_pause_writing(self) -> None:
        if self._buffered > self._high and not self._writing_paused and self._protocol is not None:
            self._writing_paused = True
            self._call_protocol(self._protocol.pause_writing)

    def _drain(self) -> None:
        """Move buffered data to the socket. If `write_eof` was called, send EOF once the buffer is empty."""
        while self._buffer and (room := self._socket.room):
            chunk = self._buffer.popleft()
            if len(chunk) > room:
                view = memoryview(chunk)
                self._buffer.appendleft(view[room:])
                chunk = view[:room]
            self._buffered -= len(chunk)
            self._socket.write(chunk)
        self._socket.wants_room = bool(self._buffer)
        if self._eof_requested and not self._buffer:
            self._socket.shut()

    # ------------------------------------------------------------------------------------------- reading

    def pause_reading(self) -> None:
        """Stop calling the protocol's `data_received` until `resume_reading` is called."""
        self._reading_paused = True

    def resume_reading(self) -> None:
        """Resume calling `data_received`."""
        self._reading_paused = False
        self._wake()

    def is_reading(self) -> bool:
        """Return whether the transport is neither paused nor closing."""
        return not self._reading_paused and not self._closing

    def _read(self) -> None:
        """Deliver the next data, error or EOF to the protocol."""
        if self._socket.readable:
            try:
                self._deliver()
            except Exception as error:
                self._fail(error, "the protocol failed to handle data on a simulated connection")
        elif self._socket.broken is not None:
            self._end(self._socket.broken)
        elif self._socket.at_end and not self._eof_delivered:
            self._eof_delivered = True
            try:
                keep_open = isinstance(self._protocol, _STREAM_PROTOCOLS) and self._protocol.eof_received()
            except Exception as error:
                self._fail(error, "protocol.eof_received() failed on a simulated connection")
                return
            if not keep_open:
                self.close()

    def _deliver(self) -> None:
        protocol = self._protocol
        if isinstance(protocol, asyncio.BufferedProtocol):
            buffer = memoryview(protocol.get_buffer(-1))
            if not buffer.nbytes:
                raise RuntimeError("get_buffer() returned an empty buffer")
            protocol.buffer_updated(self._socket.read_into(buffer))
        else:
            buffer = memoryview(bytearray(min(self._socket.readable, _READ_BYTES)))
            self._socket.read_into(buffer)
            if isinstance(protocol, asyncio.Protocol):
                protocol.data_received(buffer.tobytes())

    # ---------------------------------------------------------------------------------------- scheduling

    def _wake(self) -> None:
        """Schedule the delivery of pending socket events to the asyncio protocol. Safe to call from any context."""
        if not self._scheduled and self._protocol is not None:
            self._scheduled = True
            self._loop.call_soon(self._process_events, context=self._context)

    def _process_events(self) -> None:
        """Notify the asyncio protocol of the next socket event, such as a new connection, data or a close."""
        self._scheduled = False
        if not self._connection_made_called:
            self._call_connection_made()
        elif self._ended:
            self._call_connection_lost()
            return
        else:
            if self._buffer or self._closing or self._writing_paused or self._eof_requested:
                self._continue_writing()
            if self.is_reading():
                self._read()
        if self._ended or (self.is_reading() and self._has_events()):
            self._wake()

    def _has_events(self) -> bool:
        socket = self._socket
        return bool(socket.readable or socket.broken or (socket.at_end and not self._eof_delivered))

    def _call_connection_made(self) -> None:
        self._connection_made_called = True
        if self._protocol is not None:
            try:
                self._protocol.connection_made(self)
            except Exception as error:
                self._report(error, "protocol.connection_made() failed on a simulated connection")
        if not self.made.done():
            self.made.set_result(None)
        self._wake()

    def _continue_writing(self) -> None:
        if self._buffer and self._socket.broken is not None:
            self._end(self._socket.broken)
            return
        self._drain()
        if self._writing_paused and self._buffered <= self._low and self._protocol is not None:
            self._writing_paused = False
            self._call_protocol(self._protocol.resume_writing)
        if self._closing and not self._buffer:
            self._end(None)

    def _call_protocol(self, callback: Callable[[], None]) -> None:
        try:
            callback()
        except Exception as error:
            self._report(error, f"protocol.{callback.__name__}() failed on a simulated connection")

    # ------------------------------------------------------------------------------------------- closing

    def is_closing(self) -> bool:
        """Return whether the transport is closing or closed."""
        return self._closing

    def close(self) -> None:
        """Stop reading, flush the buffered data, and then call `connection_lost(None)`."""
        if not self._closing:
            self._closing = True
            if not self._buffer:
                self._end(None)

    def abort(self) -> None:
        """Discard the buffered data and reset the connection."""
        self._socket.reset()
        self._end(None)

    def _fail(self, error: Exception, message: str) -> None:
        self._report(error, message)
        self._socket.reset()
        self._end(error)

    def _end(self, error: Exception | None) -> None:
        if self._ended:
            return
        self._ended = self._closing = True
        self._error = error
        self._buffer.clear()
        self._buffered = 0
        self._socket.close()
        self._wake()

    def _call_connection_lost(self) -> None:
        protocol, self._protocol = self._protocol, None
        if protocol is not None:
            try:
                protocol.connection_lost(self._error)
            except Exception as error:
                self._report(error, "protocol.connection_lost() failed on a simulated connection")
            finally:
                self._on_lost(self)

    def _report(self, error: Exception, message: str) -> None:
        details = {"message": message, "exception": error, "transport": self, "protocol": self._protocol}
        self._loop.call_exception_handler(details)


_STREAM_PROTOCOLS = (asyncio.Protocol, asyncio.BufferedProtocol)
