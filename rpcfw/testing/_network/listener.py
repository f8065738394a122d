"""An asyncio server on the simulated TCP stack of one host.

It creates a protocol and a `SimLink` for each connection, in the context of the code that started the server.
"""

import asyncio
import socket as sockets
from collections.abc import Callable, Sequence
from contextvars import Context, copy_context

from rpcfw.testing._network.link import SimLink
from rpcfw.testing._network.medium import Address
from rpcfw.testing._network.tcp import TcpSocket, TcpStack


class ListeningSocket:
    """A stand-in for a listening socket, returned by `SimServer.sockets`."""

    family = sockets.AF_INET
    type = sockets.SOCK_STREAM
    proto = sockets.IPPROTO_TCP

    def __init__(self, name: Address) -> None:
        self._name = name

    def getsockname(self) -> Address:
        """Return the address and port."""
        return self._name

    def fileno(self) -> int:
        """Return -1, since there is no file descriptor."""
        return -1


class SimServer(asyncio.AbstractServer):
    """Accepts connections on one or more addresses of a host."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        stack: TcpStack,
        protocol_factory: Callable[[], asyncio.BaseProtocol],
    ) -> None:
        self._loop = loop
        self._stack = stack
        self._protocol_factory = protocol_factory
        self._context = copy_context()
        self._names: list[Address] = []
        self._links: dict[int, SimLink] = {}
        self._serving = self._closed = False
        self._waiters: list[asyncio.Future[None]] = []

    def bind(self, addresses: Sequence[str], port: int, *, share: bool) -> None:
        """Bind all addresses to the same port, choosing a free port if `port` is 0.

        If binding raises `OSError`, the addresses that were already bound are released.
        """
        try:
            for address in addresses:
                port = self._stack.ports.bind(address, port, self._accept, share=share)
                self._names.append((address, port))
        except OSError:
            self.close()
            raise

    @property
    def sockets(self) -> tuple[ListeningSocket, ...]:
        """The listening sockets, one for each bound address. The result is empty after `close`."""
        return () if self._closed else tuple(ListeningSocket(name) for name in self._names)

    def get_loop(self) -> asyncio.AbstractEventLoop:
        """Return the server's event loop."""
        return self._loop

    def is_serving(self) -> bool:
        """Return whether the server is accepting connections."""
        return self._serving

    async def start_serving(self) -> None:
        """Start accepting connections."""
        if self._closed:
            raise RuntimeError("the server is closed; create a new one")
        self._serving = True

    async def serve_forever(self) -> None:
        """Accept connections until cancelled, then close the server."""
        await self.start_serving()
        try:
            await self._loop.create_future()
        finally:
            self.close()

    def close(self) -> None:
        """Stop listening. Accepted connections stay open."""
        if self._closed:
            return
        self._closed, self._serving = True, False
        for _, port in self._names:
            self._stack.ports.release(port, self._accept)
        self._wake_if_closed()

    def close_clients(self) -> None:
        """Close all accepted connections."""
        for link in list(self._links.values()):
            link.close()

    def abort_clients(self) -> None:
        """Reset all accepted connections."""
        for link in list(self._links.values()):
            link.abort()

    async def wait_closed(self) -> None:
        """Wait until the server and all accepted connections are closed, as asyncio does."""
        if not self._closed or self._links:
            waiter = self._loop.create_future()
            self._waiters.append(waiter)
            await waiter

    def _accept(self, socket: TcpSocket) -> None:
        """Accept a new connection, and schedule the creation of its protocol on the server's simulated host."""
        # The stack calls this method through `changed`, so reset that to avoid accepting the socket twice.
        socket.changed = lambda: None
        context = self._context.copy()
        self._loop.call_soon(self._create_link, socket, context, context=context)

    def _create_link(self, socket: TcpSocket, context: Context) -> None:
        if not self._serving:
            socket.reset()
            return
        try:
            protocol = self._protocol_factory()
        except Exception as error:
            details = {"message": "the protocol factory of a simulated server failed", "exception": error}
            self._loop.call_exception_handler(details)
            socket.reset()
            return
        link = SimLink(self._loop, socket, protocol, context, self._forget)
        self._links[id(link)] = link

    def _forget(self, link: SimLink) -> None:
        self._links.pop(id(link), None)
        self._wake_if_closed()

    def _wake_if_closed(self) -> None:
        if self._closed and not self._links:
            waiters, self._waiters = self._waiters, []
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(None)
