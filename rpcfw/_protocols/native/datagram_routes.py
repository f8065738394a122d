"""Finds a route on which datagrams reach a server.

A UDP socket keeps the two addresses with which it was opened. Nothing arrives if the server listens on another address
of its name, or if the client's address has changed. An error does not show which route is better, because a restart
or an outage causes one too. Only an answer to a ping does.
"""

import asyncio
import dataclasses
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from rpcfw._core.endpoint import Endpoint
from rpcfw._protocols.native.wire.frames import PING, frame
from rpcfw.errors import RpcError
from rpcfw.transport import DatagramLink, DatagramTransport
from rpcfw.transport.failure import connecting
from rpcfw.transport.lookups import resolve
from rpcfw.transport.racing import race

SEARCH_S: Final = 1.0
"""How long a client looks for another route."""
_LOOKUP_S: Final = 3.0
_REFUSAL_S: Final = 0.05
"""How long the system may take to report that nothing listens on a loopback address."""


class Route(NamedTuple):
    """The IP addresses of both ends of a socket."""

    client: str
    server: str


def route_of(link: DatagramLink) -> Route:
    """Return the route of an open socket."""
    return Route(link.get_extra_info("sockname")[0], link.get_extra_info("peername")[0])


class ServerAddresses:
    """The IP addresses of a server. The one that is in use comes first."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._addresses: Sequence[str] = ()

    async def look_up(self) -> None:
        """Resolve the server's name. Raises RpcError."""
        async with connecting(self._endpoint, _LOOKUP_S):
            self._addresses = await resolve(self._endpoint.host, self._endpoint.port)
        # `localhost` often prefers ::1, but most servers listen on IPv4.
        if self._endpoint.host == "localhost" and len(self._addresses) > 1:
            for address in self._addresses:
                if not await self._refuses(address):
                    self._prefer(address)
                    break

    async def open(self, receiver: asyncio.DatagramProtocol) -> DatagramLink:
        """Open a socket for the first address that this host has a route to. Raises RpcError."""
        *others, last = self._addresses
        for address in others:
            try:
                return await self._connect(address, receiver)
            except RpcError:
                continue
        return await self._connect(last, receiver)

    async def search(self) -> Route | None:
        """Prefer the first address that answers a ping from a new socket. Return its route, or None if none answers.

        This does not resolve the name again, because searches repeat for as long as the server is down.
        """
        answers: list[tuple[str, Route]] = []

        async def attempt(address: str) -> None:
            answers.append((address, await self._ping(address)))

        try:
            async with asyncio.timeout(SEARCH_S):
                await race(self._addresses, attempt)
        except OSError, RpcError:  # including TimeoutError
            return None
        address, route = answers[0]
        self._prefer(address)
        return route

    def _prefer(self, address: str) -> None:
        self._addresses = [address, *(other for other in self._addresses if other != address)]

    async def _refuses(self, address: str) -> bool:
        try:
            await asyncio.wait_for(self._ping(address), _REFUSAL_S)
        except TimeoutError:  # the server is busy
            return False
        except OSError, RpcError:
            return True
        return False

    async def _ping(self, address: str) -> Route:
        """Ping an address from a new socket, and return the route once it answers. Raises OSError or RpcError."""
        probe = _Probe()
        link = await self._connect(address, probe)
        try:
            route = route_of(link)
            link.send(frame(PING, 0, 0, 0, 0))
            if (error := await probe.outcomes.get()) is not None:
                raise error
            return route
        finally:
            link.close()

    async def _connect(self, address: str, receiver: asyncio.DatagramProtocol) -> DatagramLink:
        endpoint = dataclasses.replace(self._endpoint, host=address)
        return await DatagramTransport().connect(endpoint, lambda: receiver)


class _Probe(asyncio.DatagramProtocol):
    """Queues None for each answer, and the exception for each error."""

    def __init__(self) -> None:
        self.outcomes = asyncio.Queue[Exception | None]()

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self.outcomes.put_nowait(None)

    def error_received(self, exc: Exception) -> None:
        self.outcomes.put_nowait(exc)
