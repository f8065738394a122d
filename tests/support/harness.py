"""Creates a test's servers and clients on one transport, and closes them.

Closing the harness fails the test if a handler, a call or budgeted memory has leaked.
"""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import rpcfw
from rpcfw import Client, Endpoint, Limits, Server, TlsConfig
from rpcfw._protocols.native.client.channel import Channel
from rpcfw._protocols.native.client.connection import ClientConnection
from rpcfw.transport import MemoryTransport, TcpTransport, TlsTransport, Transport, UnixTransport

SCHEMES = ("tcp", "unix", "tls", "mem")
QUIET = Limits(block_threshold_s=None)
"""The standard limits without the watchdog's thread."""
SETTLE_S = 30.0


class Harness:
    """Servers and clients over one transport."""

    def __init__(self, scheme: str, folder: Path | None = None, tls: TlsConfig | None = None) -> None:
        self.scheme = scheme
        self.servers: list[Server] = []
        self.clients: list[Client] = []
        self.memory = MemoryTransport()
        self.transports: dict[str, Transport] = {
            "tcp": TcpTransport(),
            "unix": UnixTransport(),
            "tls": TlsTransport(tls),
            "mem": self.memory,
        }
        self._folder = folder
        self._numbers = itertools.count()

    def address(self) -> str:
        """Return an unused address."""
        if self.scheme == "unix":
            return f"unix://{self._folder}/{next(self._numbers)}"
        return f"mem://{next(self._numbers)}" if self.scheme == "mem" else f"{self.scheme}://127.0.0.1:0"

    async def serve(
        self, *implementations: Any, listen: str | Endpoint | None = None, **options: Any
    ) -> Server:
        """Start and return a server. `options` are passed to `rpcfw.serve`."""
        options.setdefault("limits", QUIET)
        server = rpcfw.serve(
            *implementations, listen=listen or self.address(), transports=self.transports, **options
        )
        await server.start()
        self.servers.append(server)
        return server

    def connect(self, *servers: Server, **options: Any) -> Client:
        """Return a client of `servers`. `options` are passed to `rpcfw.connect`."""
        endpoints = [server.endpoint for server in servers]
        self.clients.append(rpcfw.connect(*endpoints, transports=self.transports, **options))
        return self.clients[-1]

    async def close(self) -> None:
        """Close all clients and servers, and assert that no call has leaked."""
        for client in self.clients:
            await client.close()
        for server in self.servers:
            await server.close()
        for server in self.servers:
            assert_idle(server)
        for client in self.clients:
            assert_unused(client)

    async def settle(self) -> None:
        """Wait until no call is in progress on any side."""
        await until(lambda: not any(server.running for server in self.servers))
        await until(lambda: not any(map(in_flight, self.clients)))


async def until(holds: Callable[[], object]) -> None:
    """Poll until `holds()` is true. Use this for conditions that have no event to wait for."""
    async with asyncio.timeout(SETTLE_S):
        while not holds():
            await asyncio.sleep(0)  # there is no event for it


def limits(**changes: Any) -> Limits:
    """Return the `QUIET` limits with `changes` applied."""
    return dataclasses.replace(QUIET, **changes)


def in_flight(client: Client) -> int:
    """Return the number of calls that a client has in flight."""
    return sum(channel.in_flight for channel in client.channels)


def connection_of(client: Client) -> ClientConnection:
    """Return the only connection of a single-server client."""
    (channel,) = client.channels
    assert isinstance(channel, Channel)
    (connection,) = channel.connections
    return connection


def assert_idle(server: Server) -> None:
    """Assert that no handler, stream or buffer of any call is left on a server."""
    assert server.running == 0
    assert server._resources.budget.used == 0
    for connection in server._connections:
        assert not connection._exchanges
        assert connection.session.writer.is_empty()


def assert_unused(client: Client) -> None:
    """Assert that no call, stream or buffer is left on a client."""
    assert client._shared.resources.budget.used == 0
    for node in client.nodes:
        assert node.in_flight == 0
    for channel in client.channels:
        assert channel.in_flight == 0
        if isinstance(channel, Channel):
            for connection in (*channel._ready, *channel._draining):
                assert not connection._pending
                assert connection._streams.is_empty()
                assert connection.session.writer.is_empty()


class EventLog:
    """Counts named events, and lets a test wait for them."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self._changed = asyncio.Event()

    def note(self, event: str) -> None:
        """Record one occurrence of an event."""
        self.counts[event] += 1
        self._changed.set()

    async def until(self, event: str, count: int = 1) -> None:
        """Wait until an event has occurred `count` times."""
        while self.counts[event] < count:
            self._changed.clear()
            await self._changed.wait()
