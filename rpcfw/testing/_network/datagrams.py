"""Simulated UDP: the stack of one host, and an asyncio datagram transport on top of it.

A datagram can be lost, duplicated or reordered. Datagrams that do not fit into the receiver's buffer are dropped.
"""

import asyncio
import errno
import os
from collections import deque
from collections.abc import Callable
from contextvars import Context
from typing import Any

from rpcfw.testing._network.medium import Address, Medium, NetHost, Parcel
from rpcfw.testing._network.ports import ANY_ADDRESS, Ports
from rpcfw.transport import MAX_DATAGRAM_BYTES

RECEIVE_BUFFER_BYTES = 212_992  # the Linux default


class UdpStack:
    """The UDP stack of one host."""

    def __init__(
        self, medium: Medium, host: NetHost, stacks: dict[str, UdpStack], resolve: Callable[[str], str]
    ) -> None:
        """Create a stack with no bound ports.

        Args:
            stacks: the UDP stacks of all hosts, by name.
            resolve: returns the address of a name, or raises `OSError`.
        """
        self.ports: Ports[SimDatagrams] = Ports()
        self.resolve = resolve
        self._medium = medium
        self._host = host
        self._stacks = stacks

    def power_off(self) -> list[object]:
        """Remove and return all UDP endpoints of a crashed host. Their protocols are not notified."""
        endpoints = self.ports.clear()
        for endpoint in endpoints:
            endpoint.vanish()
        return [*endpoints]

    def send(self, endpoint: SimDatagrams, data: bytes, target: Address) -> None:
        """Send a datagram. If the target port is not bound, a connected endpoint receives an error."""
        host = self._host
        source = host.source_address(target[0]), endpoint.port
        text = f"udp {source[1]}>{target[1]} {len(data)} B"

        def arrive(there: NetHost) -> None:
            if not self._stacks[there.name].receive(data, source, target):
                refusal = Parcel(
                    there, source[0], f"icmp {target[1]}>{source[1]} unreachable", 0, datagram=True
                )
                self._medium.carry(refusal, lambda _: endpoint.refused(target))

        self._medium.carry(Parcel(host, target[0], text, len(data), datagram=True), arrive)

    def receive(self, data: bytes, source: Address, target: Address) -> bool:
        """Put a datagram into its receiver's buffer. Returns False if the port is not bound."""
        takers = [endpoint for endpoint in self.ports.find(*target) if endpoint.takes_from(source)]
        if not takers:
            return False
        # Several endpoints can share a port with `reuse_port`.
        taker = takers[0] if len(takers) == 1 else self._medium.rng.choice(takers)
        if not taker.put(data, source):
            self._medium.trace.record(
                "overflow", self._host.name, f"udp {target[1]}: the receiver is too slow"
            )
        return True


class SimDatagrams(asyncio.DatagramTransport):
    """A simulated UDP endpoint that is bound to a port.

    If `remote` is set, the endpoint only exchanges datagrams with that address.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        stack: UdpStack,
        context: Context,
        remote: Address | None,
    ) -> None:
        super().__init__({"peername": remote, "socket": None})
        self.port = 0
        # `Network.create_datagram_endpoint` awaits this future, so that it returns after `connection_made`.
        self.made: asyncio.Future[None] = loop.create_future()
        self._loop = loop
        self._stack = stack
        self._context = context
        self._remote = remote
        self._protocol: asyncio.DatagramProtocol | None = None
        self._events: deque[tuple[bytes, Address] | Exception] = deque()
        self._buffered_bytes = 0
        self._scheduled = self._connection_made_called = self._closing = False

    def bind(self, address: str, port: int, *, share: bool) -> None:
        """Bind to a port. Raises `OSError` if it is in use."""
        self.port = self._stack.ports.bind(address, port, self, share=share)
        # Like a real socket, a connected endpoint reports its source address instead of the wildcard address.
        if self._remote is not None and address == ANY_ADDRESS:
            address = self._stack._host.source_address(self._remote[0])
        self._extra: dict[str, Any]
        self._extra["sockname"] = (address, self.port)

    def begin(self, protocol: asyncio.DatagramProtocol) -> None:
        """Call the protocol's `connection_made`, and start delivering datagrams."""
        self._protocol = protocol
        self._wake()

    def takes_from(self, source: Address) -> bool:
        """Return whether this endpoint accepts datagrams from `source`."""
        return self._remote is None or self._remote == source

    def put(self, data: bytes, source: Address) -> bool:
        """Buffer an incoming datagram. Returns False if the buffer is full."""
        if self._buffered_bytes + len(data) > RECEIVE_BUFFER_BYTES:
            return False
        self._buffered_bytes += len(data)
        self._events.append((data, source))
        self._wake()
        return True

    def refused(self, target: Address) -> None:
        """Handle a "port unreachable" reply from the remote host."""
        if self._remote == target:
            self._report_error(ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED)))

    def _report_error(self, error: OSError) -> None:
        """Report an error to the protocol."""
        self._events.append(error)
        self._wake()

    # ------------------------------------------------------------------------------------------- sending

    def sendto(self, data: bytes | bytearray | memoryview, addr: Any = None) -> None:
        """Send a copy of `data` to `addr`, or to the connected remote address by default."""
        if not isinstance(data, (bytes, bytearray, memoryview)):
            raise TypeError(f"data must be bytes, bytearray or memoryview, not {type(data).__name__}")
        if self._remote is not None:
            if addr is not None and tuple(addr[:2]) != self._remote:
                raise ValueError(
                    f"this endpoint is connected to {self._remote}; pass that address or omit `addr`"
                )
            target = self._remote
        elif isinstance(addr, tuple):
            target = (str(addr[0]), int(addr[1]))
            try:
                target = (self._stack.resolve(target[0]), target[1])
            except OSError as error:
                self._report_error(error)
                return
        else:
            raise ValueError(f"cannot send to {addr!r}: the address must be a `(host, port)` tuple")
        owned = bytes(data)
        if len(owned) > MAX_DATAGRAM_BYTES:
            self._report_error(OSError(errno.EMSGSIZE, os.strerror(errno.EMSGSIZE)))
        elif not self._closing:
            self._stack.send(self, owned, target)

    def get_write_buffer_size(self) -> int:
        """Return 0, since datagrams are sent immediately."""
        return 0

    def get_write_buffer_limits(self) -> tuple[int, int]:
        """Return the low and high water marks, which are never reached."""
        return 0, 65_536

    # ----------------------------------------------------------------------------------------- receiving

    def _wake(self) -> None:
        if not self._scheduled and self._protocol is not None:
            self._scheduled = True
            self._loop.call_soon(self._process_events, context=self._context)

    def _process_events(self) -> None:
        self._scheduled = False
        protocol = self._protocol
        if protocol is None:
            return
        try:
            if not self._connection_made_called:
                self._connection_made_called = True
                if not self.made.done():
                    self.made.set_result(None)
                protocol.connection_made(self)
            elif self._closing:
                self._protocol = None
                protocol.connection_lost(None)
                return
            elif self._events:
                self._deliver(protocol, self._events.popleft())
        except Exception as error:
            details = {
                "message": "unhandled exception in a datagram protocol callback",
                "exception": error,
                "transport": self,
            }
            self._loop.call_exception_handler(details)
        if self._events or self._closing:
            self._wake()

    def _deliver(self, protocol: asyncio.DatagramProtocol, event: tuple[bytes, Address] | Exception) -> None:
        if isinstance(event, Exception):
            protocol.error_received(event)
        else:
            self._buffered_bytes -= len(event[0])
            protocol.datagram_received(*event)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Replace the transport's protocol."""
        if not isinstance(protocol, asyncio.DatagramProtocol):
            raise TypeError(f"{protocol!r} is not an asyncio.DatagramProtocol")
        self._protocol = protocol

    def get_protocol(self) -> asyncio.BaseProtocol:
        """Return the current protocol."""
        if self._protocol is None:
            raise RuntimeError("the endpoint is closed and has no protocol")
        return self._protocol

    # ------------------------------------------------------------------------------------------- closing

    def is_closing(self) -> bool:
        """Return whether the transport is closing or closed."""
        return self._closing

    def close(self) -> None:
        """Stop receiving, and schedule `connection_lost(None)`."""
        if not self._closing:
            self._closing = True
            self._stack.ports.release(self.port, self)
            self._events.clear()
            self._wake()

    def vanish(self) -> None:
        """Close the endpoint without notifying its protocol, because the host has lost power."""
        self._closing = True

    def abort(self) -> None:
        """Close the transport. There is no buffered data to discard."""
        self.close()
