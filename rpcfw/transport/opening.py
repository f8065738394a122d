"""Connection setup shared by the socket transports: timeouts, error translation and cleanup on cancellation."""

import asyncio
import errno
from collections.abc import Awaitable, Callable
from typing import cast

from rpcfw._core.endpoint import Endpoint
from rpcfw.transport.failure import connecting
from rpcfw.transport.forks import close_on_fork
from rpcfw.transport.link import Link, ReceiverFactory

Dial = Callable[[Callable[[], asyncio.BufferedProtocol]], Awaitable[object]]
"""A function that connects with the given protocol factory, which it uses once for each address it tries."""


async def open_link(endpoint: Endpoint, timeout_s: float, receiver: ReceiverFactory, dial: Dial) -> Link:
    """Open a link within `timeout_s` seconds, or raise RpcError. If the call is cancelled, the link is closed."""
    first = _FirstConnection(receiver())
    try:
        async with connecting(endpoint, timeout_s):
            await dial(lambda: first)
            assert first.link is not None
            if first.link.is_closing():  # its socket may be gone, and the receiver handles the loss
                return first.link
            # If nothing listens on a local port, the system can choose it as the source, and connect it to itself.
            address = first.link.get_extra_info("sockname")
            if address and address == first.link.get_extra_info("peername"):
                raise ConnectionRefusedError(errno.ECONNREFUSED, "the socket connected to itself")
        close_on_fork(first.link.get_extra_info("socket"), asyncio.get_running_loop())
        return first.link
    except BaseException:
        first.shut()
        raise


class _FirstConnection(asyncio.BufferedProtocol):
    """An asyncio protocol shared by parallel connection attempts.

    The first connection to succeed is kept, and the others are aborted.
    """

    def __init__(self, receiver: asyncio.BufferedProtocol) -> None:
        self._receiver = receiver
        self.link: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        made = cast(asyncio.Transport, transport)  # uvloop transports do not subclass asyncio.Transport
        if self.link is not None:
            made.abort()
            return
        self.link = made
        made.set_protocol(self._receiver)
        self._receiver.connection_made(transport)

    def shut(self) -> None:
        """Abort the connection if it is still open, and call the receiver's `connection_lost`."""
        # If uvloop is cancelled between connection_made and the end of create_connection, it frees the handle without
        # calling connection_lost, and its transport does not report that it is closing.
        if self.link is not None and not self.link.is_closing():
            self.link.abort()
            self._receiver.connection_lost(None)
