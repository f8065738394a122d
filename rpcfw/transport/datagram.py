"""UDP transport for one-way calls and heartbeats. Datagrams may be lost or reordered.

This does not implement `Transport`, which is for streams: a datagram link has no flow control, and its receiver is an
`asyncio.DatagramProtocol`.
"""

import asyncio
import contextlib
import dataclasses
import socket
from collections.abc import Callable
from typing import Any, cast

from rpcfw._core.endpoint import Endpoint
from rpcfw._core.runtime.shielding import shielded
from rpcfw.errors import Code, Origin, RpcError
from rpcfw.transport.failure import connecting, unlistenable
from rpcfw.transport.forks import close_on_fork

_FLUSH_S = 1.0
"""How long closing a socket waits for its queued datagrams on Windows."""
MAX_DATAGRAM_BYTES = 65_507
"""The maximum UDP payload over IPv4: 65,535 bytes minus the IP and UDP headers (RFC 768, RFC 791).

To avoid fragmentation on real networks, stay within 1,200 bytes.
"""

DatagramReceiverFactory = Callable[[], asyncio.DatagramProtocol]
"""A function that creates the `asyncio.DatagramProtocol` for a datagram link or listener."""


class DatagramTransport:
    """Sends and receives datagrams over UDP."""

    def __init__(self, *, reuse_port: bool = False, connect_timeout_s: float = 3.0) -> None:
        """Configure the transport.

        Args:
            reuse_port: Allow several processes to listen on the same port.
            connect_timeout_s: Timeout for resolving the host name.
        """
        self._reuse_port = reuse_port
        self._connect_timeout_s = connect_timeout_s

    async def connect(self, endpoint: Endpoint, receiver: DatagramReceiverFactory) -> DatagramLink:
        """Open a UDP socket for sending to one peer.

        This succeeds even if the peer is not listening. The receiver's `error_received` may be called later.

        Raises:
            RpcError: UNAVAILABLE if the host name cannot be resolved.
        """
        async with connecting(endpoint, self._connect_timeout_s):
            transport = await _open(receiver, remote_addr=(endpoint.host, endpoint.port))
        return DatagramLink(endpoint, transport)

    async def listen(self, endpoint: Endpoint, receiver: DatagramReceiverFactory) -> DatagramListener:
        """Listen for datagrams from any sender.

        Raises:
            OSError: If the address cannot be bound.
        """
        try:
            transport = await _open(
                receiver, local_addr=(endpoint.host, endpoint.port), reuse_port=self._reuse_port
            )
        except (OSError, UnicodeError) as error:
            wrapped = error.__cause__  # uvloop wraps the system's error in one without an errno
            raise unlistenable(endpoint, wrapped if isinstance(wrapped, OSError) else error) from error
        port = transport.get_extra_info("sockname")[1]
        return DatagramListener(dataclasses.replace(endpoint, port=port), transport)


class _Socket:
    """The shared part of `DatagramLink` and `DatagramListener`."""

    def __init__(self, endpoint: Endpoint, transport: asyncio.DatagramTransport) -> None:
        """Wrap a bound asyncio UDP transport. A listener's `endpoint` must contain the assigned port, not 0."""
        self.endpoint = endpoint
        self._transport = transport
        self._is_flushing = False

    def close(self) -> None:
        """Send any queued datagrams and close the socket. The receiver's `connection_lost` is called afterwards."""
        if type(self._transport).__module__ != "asyncio.proactor_events":
            self._transport.close()
        elif not self.is_closing():
            # On Windows, `close` during a write drops the queue and never closes the socket.
            self._is_flushing = True
            self._abort_when_sent(asyncio.get_running_loop().time() + _FLUSH_S)

    def _abort_when_sent(self, deadline: float) -> None:
        loop = asyncio.get_running_loop()
        if cast(asyncio.WriteTransport, self._transport).get_write_buffer_size() and loop.time() < deadline:
            loop.call_soon(self._abort_when_sent, deadline)
        else:
            self._transport.abort()

    def is_closing(self) -> bool:
        """Return whether `close` has been called."""
        return self._is_flushing or self._transport.is_closing()


class DatagramLink(_Socket):
    """A UDP socket that exchanges datagrams with one peer."""

    def send(self, data: bytes | bytearray | memoryview) -> None:
        """Send a datagram without blocking. Raises RpcError if it exceeds `MAX_DATAGRAM_BYTES`."""
        if type(data) is not bytes or len(data) > MAX_DATAGRAM_BYTES:  # usually saves a Python call
            _check_size(data, self.endpoint)
        self._transport.sendto(data)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return socket information such as ``peername`` or ``sockname``, or `default` if it is unavailable."""
        return self._transport.get_extra_info(name, default)


class DatagramListener(_Socket):
    """A UDP socket that receives datagrams from any sender and can reply to them."""

    def sendto(self, data: bytes | bytearray | memoryview, address: tuple[Any, ...]) -> None:
        """Send a datagram to an address that was passed to `datagram_received`.

        Raises:
            RpcError: If the datagram exceeds `MAX_DATAGRAM_BYTES`.
        """
        _check_size(data, self.endpoint)
        self._transport.sendto(data, address)


async def _open(receiver: DatagramReceiverFactory, **options: Any) -> asyncio.DatagramTransport:
    """Open and configure a UDP socket with the options of `loop.create_datagram_endpoint`."""
    loop = asyncio.get_running_loop()
    # uvloop leaks the socket if `create_datagram_endpoint` is cancelled, so let it finish, and close the socket then.
    opening = loop.create_task(loop.create_datagram_endpoint(receiver, **options))
    try:
        transport, _ = await shielded(opening)
    except asyncio.CancelledError:
        opening.add_done_callback(_close_abandoned)
        raise
    _configure(transport.get_extra_info("socket"), loop)
    return transport


def _close_abandoned(
    opening: asyncio.Task[tuple[asyncio.DatagramTransport, asyncio.DatagramProtocol]],
) -> None:
    if not opening.cancelled() and opening.exception() is None:
        transport, _ = opening.result()
        transport.close()


def _configure(sock: socket.socket | None, loop: asyncio.AbstractEventLoop) -> None:
    """Close a new socket in forked processes, and allow it to send the largest datagram."""
    if sock is None:  # a simulated network
        return
    close_on_fork(sock, loop)
    # macOS rejects a datagram that exceeds the send buffer, which has 9,216 bytes by default.
    with contextlib.suppress(OSError):  # smaller datagrams still work
        if sock.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) < MAX_DATAGRAM_BYTES:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, MAX_DATAGRAM_BYTES)


def _check_size(data: bytes | bytearray | memoryview, endpoint: Endpoint) -> None:
    size = data.nbytes if isinstance(data, memoryview) else len(data)
    if size > MAX_DATAGRAM_BYTES:
        message = (
            f"{endpoint.address}: a datagram must be at most {MAX_DATAGRAM_BYTES} bytes, got {size}; "
            "send a smaller message, or use tcp://"
        )
        raise RpcError(Code.INVALID_ARGUMENT, message, origin=Origin.LOCAL, executed=False)
