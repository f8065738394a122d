"""The `Transport`, `Link` and `Listener` interfaces.

They mirror asyncio's `Transport` and `BufferedProtocol`, so the event loop's socket transports can be used as links
without a wrapper.
"""

import asyncio
import contextvars
from collections.abc import Callable, Iterable
from typing import Any, Protocol

from rpcfw._core.endpoint import Endpoint

Receiver = asyncio.BufferedProtocol
"""The `asyncio.BufferedProtocol` that receives the data and events of a link.

`get_buffer` must return a memoryview, because asyncio's TLS layer writes to slices of it and slicing a bytearray makes
a copy. A link may fill only part of the buffer, and may pass any size hint, including -1.
"""

accepted_from = contextvars.ContextVar[object]("accepted_from", default=None)
"""The socket address of the client during a server's TLS handshake, whose SSL object cannot see the socket."""

ReceiverFactory = Callable[[], asyncio.BufferedProtocol]
"""A function that creates the receiver for a link.

If the connection or TLS handshake fails, none of the receiver's methods are called. It must therefore not acquire
resources before `connection_made`.
"""


class Link(Protocol):
    """An open connection that carries bytes in both directions. Use it only from the event loop that created it.

    After `connection_lost`, only `is_closing` is safe to call: other methods may raise RuntimeError on uvloop, and
    `abort` may raise AttributeError on asyncio. Do not call `pause_reading` inside `connection_made`, because uvloop
    starts reading when that callback returns.
    """

    def write(self, data: bytes | bytearray | memoryview, /) -> None:
        """Queue data for sending without blocking. Does nothing after `close`.

        Do not modify the buffer afterwards. uvloop and asyncio keep a view of it until it is
        sent.
        """

    def writelines(self, parts: Iterable[bytes | bytearray | memoryview], /) -> None:
        """Queue several buffers for sending.

        uvloop and asyncio send the buffers without concatenating them. Call this method
        through `rpcfw.transport.vectored_write`, which works around bugs in asyncio.
        """

    def pause_reading(self) -> None:
        """Stop delivering data until `resume_reading` is called. A disconnect may go unnoticed while paused."""

    def resume_reading(self) -> None:
        """Resume passing incoming data to the connection's asyncio protocol after `pause_reading`."""

    def get_write_buffer_size(self) -> int:
        """Return the number of queued bytes not yet passed to the operating system, or to the peer for ``mem://``."""
        ...

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the write buffer sizes that trigger `pause_writing` (`high`) and `resume_writing` (`low`)."""

    def close(self) -> None:
        """Stop reading, send any queued data and close the link.

        The receiver's `connection_lost` is then called with None. If the peer stops reading, the link never finishes
        closing. Use `abort` to close it without waiting.
        """

    def abort(self) -> None:
        """Close the link immediately and discard any queued data."""

    def is_closing(self) -> bool:
        """Return whether the link is closing, closed or lost."""
        ...

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return connection information: ``peername``, ``sockname``, or for TLS ``peercert`` and ``ssl_object``."""


class Listener(Protocol):
    """A server-side object that accepts connections on one endpoint."""

    @property
    def endpoint(self) -> Endpoint:
        """The endpoint being listened on. If port 0 was requested, this contains the assigned port."""
        ...

    def close(self) -> None:
        """Stop accepting connections. Existing connections stay open. Safe to call more than once."""

    async def wait_closed(self) -> None:
        """Wait until the listener is closed and its address is released. Does not wait for open connections."""


class Transport(Protocol):
    """The interface for opening and accepting connections for one URL scheme."""

    async def connect(self, endpoint: Endpoint, receiver: ReceiverFactory) -> Link:
        """Connect to an endpoint and return the link. If the call is cancelled, no connection is left open.

        Raises:
            RpcError: UNAVAILABLE if the endpoint is unreachable, or INVALID_ARGUMENT or FAILED_PRECONDITION if the
                local configuration is invalid. ``executed`` is always False.
        """
        ...

    async def listen(self, endpoint: Endpoint, receiver: ReceiverFactory) -> Listener:
        """Start accepting connections on an endpoint, creating an asyncio protocol instance to handle each one.

        Raises:
            OSError: If the address cannot be bound. ``errno`` is the operating system's error number.
            ValueError: If the endpoint or the configuration is invalid.
        """
        ...
