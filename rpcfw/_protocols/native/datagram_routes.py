"""Finds a route on which datagrams reach a server.

A UDP socket keeps the two addresses with which it was opened. Nothing arrives if the server listens on another address
of its name, or if the client's address has changed. An error does not show which route is better, because a restart
or an outage causes one too. Only an answer to a ping does.
"""

from __future__ import annotations

import asyncio
import dataclasses
from typing import Any, NamedTuple

from rpcfw._core.endpoint import Endpoint
from rpcfw._protocols.native.wire.frames import PING, frame
from rpcfw.errors import RpcError
from rpcfw.transport import DatagramLink, DatagramTransport
from rpcfw.transport.racing import connect_to_first


class Route(NamedTuple):
    """The IP addresses of both ends of a socket."""

    client: str
    server: str


def route_of(link: DatagramLink) -> Route:
    """Return the route of an open socket."""
    return Route(link.get_extra_info("sockname")[0], link.get_extra_info("peername")[0])


async def find_route(endpoint: Endpoint, timeout_s: float) -> tuple[Endpoint, Route] | None:
    """Return the first address of a server that answers a ping from a new socket, and its route, or else None."""
    answering: list[tuple[Endpoint, Route]] = []

    async def attempt(address: str) -> None:
        candidate = dataclasses.replace(endpoint, host=address)
        answering.append((candidate, await _Probe().ping(candidate)))

    try:
        async with asyncio.timeout(timeout_s):
            await connect_to_first(endpoint.host, endpoint.port, attempt)
    except (OSError, UnicodeError, RpcError):  # including TimeoutError
        return None
    return answering[0]


class _Probe(asyncio.DatagramProtocol):
    def __init__(self) -> None:
        self._outcomes = asyncio.Queue[Exception | None]()

    async def ping(self, endpoint: Endpoint) -> Route:
        """Ping a server from a new socket, and return the route once it answers. Raises OSError or RpcError."""
        link = await DatagramTransport().connect(endpoint, lambda: self)
        try:
            route = route_of(link)
            link.send(frame(PING, 0, 0, 0, 0))
            if (error := await self._outcomes.get()) is not None:
                raise error
            return route
        finally:
            link.close()

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self._outcomes.put_nowait(None)

    def error_received(self, exc: Exception) -> None:
        self._outcomes.put_nowait(exc)
