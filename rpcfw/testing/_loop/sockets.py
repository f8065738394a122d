"""The networking methods of the simulated event loop, such as `create_connection`."""

from collections.abc import Callable
from typing import Any, Protocol

from rpcfw.testing._loop.clock import host_name
from rpcfw.testing._loop.refusals import RealIOError, refuse_options


class SimNetwork(Protocol):
    """The interface that a loop needs from a simulated network.

    In each method, `host_name` is the name of the current host, or `clock.OUTSIDE` if there is none.
    """

    async def create_connection(
        self, host_name: str, protocol_factory: Callable[[], Any], host: Any, port: Any, /, **options: Any
    ) -> tuple[Any, Any]:
        """Open a TCP connection, and return the transport and the protocol."""
        ...

    async def create_server(
        self, host_name: str, protocol_factory: Callable[[], Any], host: Any, port: Any, /, **options: Any
    ) -> Any:
        """Start a TCP server, and return it as an `asyncio.AbstractServer`."""
        ...

    async def create_datagram_endpoint(
        self,
        host_name: str,
        protocol_factory: Callable[[], Any],
        local_addr: Any,
        remote_addr: Any,
        /,
        **options: Any,
    ) -> tuple[Any, Any]:
        """Open a UDP endpoint, and return the transport and the protocol."""
        ...

    def getaddrinfo(self, host: Any, port: Any, /, **options: Any) -> list[Any]:
        """Resolve a name, like `socket.getaddrinfo`."""
        ...

    def getnameinfo(self, sockaddr: Any, flags: int = 0, /) -> tuple[str, str]:
        """Resolve an address to a name, like `socket.getnameinfo`."""
        ...


class SimSockets:
    """The network methods of a simulated loop. They raise `RealIOError` while `network` is None."""

    network: SimNetwork | None = None

    async def create_connection(
        self, protocol_factory: Callable[[], Any], host: Any = None, port: Any = None, **options: Any
    ) -> Any:
        """Connect to a port of a simulated host."""
        refuse_options("create_connection", options)
        return await self._network("create_connection").create_connection(
            host_name(), protocol_factory, host, port, **options
        )

    async def create_server(
        self, protocol_factory: Callable[[], Any], host: Any = None, port: Any = None, **options: Any
    ) -> Any:
        """Listen on a port of the current host."""
        refuse_options("create_server", options)
        return await self._network("create_server").create_server(
            host_name(), protocol_factory, host, port, **options
        )

    async def create_datagram_endpoint(
        self,
        protocol_factory: Callable[[], Any],
        local_addr: Any = None,
        remote_addr: Any = None,
        **options: Any,
    ) -> Any:
        """Open a UDP endpoint on the current host."""
        refuse_options("create_datagram_endpoint", options)
        return await self._network("create_datagram_endpoint").create_datagram_endpoint(
            host_name(), protocol_factory, local_addr, remote_addr, **options
        )

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        """Resolve the name of a simulated host to its address."""
        return self._network("getaddrinfo").getaddrinfo(host, port, **options)

    async def getnameinfo(self, sockaddr: Any, flags: int = 0) -> Any:
        """Resolve an address on the simulated network to a host name."""
        return self._network("getnameinfo").getnameinfo(sockaddr, flags)

    def _network(self, call: str) -> SimNetwork:
        if self.network is None:
            raise RealIOError(f"{call} on a loop without a network", "set loop.network, or use Simulation")
        return self.network
