"""Datagrams over UDP, for one-way calls and heartbeats. They may be lost or reordered.

They are no `Transport`, as that carries streams: a datagram link has no flow control, and its receiver is an
`asyncio.DatagramProtocol`.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable
from typing import Any

from rpcfw._core.endpoint import Endpoint
from rpcfw.errors import Code, Origin, RpcError
from rpcfw.transport.failure import connecting, unlistenable
from rpcfw.transport.forks import close_on_fork

MAX_DATAGRAM_BYTES = 65_507
"""The longest datagram of UDP over IPv4 (RFC 768, RFC 791: 65,535 less both headers). On real networks, up to 1,200
bytes are safe from fragmentation."""

DatagramReceiverFactory = Callable[[], asyncio.DatagramProtocol]
"""Makes the receiver of a datagram link, which gets connection_made, datagram_received(data, address), error_received
and connection_lost."""


class DatagramTransport:
    """Sends and receives datagrams over UDP."""

    def __init__(self, *, reuse_port: bool = False, connect_timeout_s: float = 3.0) -> None:
        """Set the options of all links.

        Args:
            reuse_port: let several processes listen on one port.
            connect_timeout_s: timeout of the name lookup; UDP itself does not connect.
        """
        self._reuse_port = reuse_port
        self._connect_timeout_s = connect_timeout_s

    async def connect(self, endpoint: Endpoint, receiver: DatagramReceiverFactory) -> DatagramLink:
        """Make a link to one peer. It succeeds even if nobody listens; error_received may be called later.

        Raises:
            RpcError: UNAVAILABLE, the host name cannot be looked up.
        """
        loop = asyncio.get_running_loop()
        async with connecting(endpoint, self._connect_timeout_s):
            transport, _ = await loop.create_datagram_endpoint(
                receiver, remote_addr=(endpoint.host, endpoint.port)
            )
        close_on_fork(transport.get_extra_info("socket"), loop)
        return DatagramLink(endpoint, transport)

    async def listen(self, endpoint: Endpoint, receiver: DatagramReceiverFactory) -> DatagramListener:
        """Receive datagrams from anybody. Raises OSError that names the address and the fix."""
        loop = asyncio.get_running_loop()
        try:
            transport, _ = await loop.create_datagram_endpoint(
                receiver, local_addr=(endpoint.host, endpoint.port), reuse_port=self._reuse_port or None
            )
        except (OSError, UnicodeError) as error:
            wrapped = error.__cause__  # uvloop wraps the system's error in one without an errno
            raise unlistenable(endpoint, wrapped if isinstance(wrapped, OSError) else error) from error
        close_on_fork(transport.get_extra_info("socket"), loop)
        port = transport.get_extra_info("sockname")[1]
        return DatagramListener(dataclasses.replace(endpoint, port=port), transport)


class DatagramLink:
    """Datagrams to and from one peer."""

    def __init__(self, endpoint: Endpoint, transport: asyncio.DatagramTransport) -> None:
        self.endpoint = endpoint
        self._transport = transport

    def send(self, data: bytes | bytearray | memoryview) -> None:
        """Send a datagram without waiting. Raises RpcError when it is too long."""
        _check_size(data, self.endpoint)
        self._transport.sendto(data)

    def close(self) -> None:
        """Send queued datagrams, then close; connection_lost follows."""
        self._transport.close()

    def is_closing(self) -> bool:
        """Whether `close` was called."""
        return self._transport.is_closing()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """``peername`` and ``sockname``."""
        return self._transport.get_extra_info(name, default)


class DatagramListener:
    """Receives datagrams from anybody, and can answer them."""

    def __init__(self, endpoint: Endpoint, transport: asyncio.DatagramTransport) -> None:
        """Args: endpoint: with the actual port."""
        self.endpoint = endpoint
        self._transport = transport

    def sendto(self, data: bytes | bytearray | memoryview, address: tuple[Any, ...]) -> None:
        """Send a datagram to an address from datagram_received. Raises RpcError when it is too long."""
        _check_size(data, self.endpoint)
        self._transport.sendto(data, address)

    def close(self) -> None:
        """Stop receiving, send queued datagrams, then close; connection_lost follows."""
        self._transport.close()

    def is_closing(self) -> bool:
        """Whether `close` was called."""
        return self._transport.is_closing()


def _check_size(data: bytes | bytearray | memoryview, endpoint: Endpoint) -> None:
    size = data.nbytes if isinstance(data, memoryview) else len(data)
    if size > MAX_DATAGRAM_BYTES:
        message = (
            f"{endpoint.address}: a datagram carries at most {MAX_DATAGRAM_BYTES} bytes, this has {size}; "
            "send less, or use tcp://"
        )
        raise RpcError(Code.INVALID_ARGUMENT, message, origin=Origin.LOCAL, executed=False)
