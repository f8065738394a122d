"""The interfaces of transports: `Link`, `Listener`, and `Transport`, which makes both.

They have the shape of asyncio's Transport and BufferedProtocol, so for sockets the loop's own transport is the link,
without another layer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, Protocol

from rpcfw._core.endpoint import Endpoint

Receiver = asyncio.BufferedProtocol
"""Receives the events of a link: connection_made(link), get_buffer / buffer_updated, pause_writing / resume_writing,
eof_received, connection_lost(error or None). `get_buffer` must return a memoryview: asyncio's TLS fills slices of it,
and a slice of a bytearray is a copy. A link may fill only a part of the buffer, and calls `get_buffer` with any size
hint, even -1."""

ReceiverFactory = Callable[[], asyncio.BufferedProtocol]
"""Makes the receiver of one link. After a failed connect or TLS handshake none of its methods is called, so it must not
acquire resources before connection_made."""


class Link(Protocol):
    """A stream of bytes in each direction. Use it only on its own event loop.

    After connection_lost, only call `is_closing`: other methods behave differently on each loop (uvloop raises
    RuntimeError, asyncio's abort may raise AttributeError). Do not call `pause_reading` within connection_made, as
    uvloop starts reading when that returns.
    """

    def write(self, data: bytes | bytearray | memoryview, /) -> None:
        """Queue bytes without waiting. After `close` this does nothing.

        Do not modify the buffer afterwards: uvloop, and asyncio from Python 3.12 on, keep a view of it until it is
        sent.
        """

    def writelines(self, parts: Iterable[bytes | bytearray | memoryview], /) -> None:
        """Queue several buffers. uvloop, and asyncio from Python 3.12 on, send them without joining them.

        Call it through `rpcfw.transport.vectored_write`, which works around bugs of asyncio.
        """

    def pause_reading(self) -> None:
        """Deliver no data until `resume_reading`. Meanwhile the end of the stream, even a reset, may go unnoticed."""

    def resume_reading(self) -> None:
        """Continue to deliver data."""

    def get_write_buffer_size(self) -> int:
        """The number of queued bytes that the system (for ``mem``: the peer) has not taken yet."""
        ...

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the numbers of queued bytes at which pause_writing (`high`) and resume_writing (`low`) are called."""

    def close(self) -> None:
        """Stop reading, send queued data, then close; connection_lost(None) follows.

        If the peer does not read, this never ends; `abort` does not wait.
        """

    def abort(self) -> None:
        """Discard queued data and close at once."""

    def is_closing(self) -> bool:
        """Whether `close` or `abort` was called, or the connection is lost."""
        ...

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Get ``peername`` or ``sockname``; with TLS also ``peercert`` or ``ssl_object``."""


class Listener(Protocol):
    """Accepts links at one address."""

    @property
    def endpoint(self) -> Endpoint:
        """The address it listens on, with the actual port if 0 was given."""
        ...

    def close(self) -> None:
        """Stop accepting. Existing links stay open. May be called again."""

    async def wait_closed(self) -> None:
        """Wait until `close` was called and the address is free. Does not wait for links."""


class Transport(Protocol):
    """Connects and listens for one scheme."""

    async def connect(self, endpoint: Endpoint, receiver: ReceiverFactory) -> Link:
        """Open a link.

        If it is cancelled, nothing stays open.

        Raises:
            RpcError: UNAVAILABLE when the endpoint did not answer; INVALID_ARGUMENT or FAILED_PRECONDITION when the
                settings of this side are wrong. ``executed`` is False.
        """
        ...

    async def listen(self, endpoint: Endpoint, receiver: ReceiverFactory) -> Listener:
        """Accept links, each with its own receiver.

        Raises:
            OSError: the address cannot be used. The message names it and the fix, and ``errno`` is the system's.
            ValueError: the endpoint or the settings are wrong.
        """
        ...
