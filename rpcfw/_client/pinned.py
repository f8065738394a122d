"""Rejects the calls that are pinned to another server, in a client with a single endpoint.

One server can have several addresses, because of host names, proxies and port mappings. The client therefore
asks both addresses for their instance IDs. It only sends a handshake and a ping, with its own scheme and TLS options.
Without both answers, the addresses may lead to the same server, so the call runs.
"""

import asyncio
import dataclasses
from collections.abc import Mapping
from typing import Any

from msgspec import Struct

from rpcfw._client.channels import channel_to
from rpcfw._core.call import Call, Handler
from rpcfw._core.endpoint import Endpoint
from rpcfw._protocols.native.client.channel import Channel
from rpcfw._protocols.native.client.connector import ClientResources
from rpcfw._protocols.native.session import Session
from rpcfw.errors import Code, RpcError
from rpcfw.transport import Transport

_TIMEOUT_S = 1.0
_CACHE_S = 10.0
"""How long the result of a comparison is reused. An address can move to another server."""


class PinCheck:
    """Compares the servers at pinned addresses with the one at a client's endpoint."""

    def __init__(
        self, endpoint: Endpoint, transports: Mapping[str, Transport], shared: ClientResources
    ) -> None:
        self._endpoint = endpoint
        self._transports = transports
        self._shared = shared
        self.reset()

    def reset(self) -> None:
        """Start with no comparisons."""
        self._comparisons: dict[str, asyncio.Task[bool]] = {}

    def around(self, handler: Handler) -> Handler:
        """Return a handler that checks each call first."""
        return handler if isinstance(handler, _Checked) else _Checked(self, handler)

    async def check(self, call: Call) -> None:
        """Raise `RpcError` if a call is pinned to the address of another server."""
        address = None if call.route is None else call.route.pinned
        if address is None or address == self._endpoint.address:
            return
        loop = asyncio.get_running_loop()
        comparison = self._comparisons.get(address)
        if comparison is None:
            comparison = self._comparisons[address] = loop.create_task(self._is_another_server(address))
            loop.call_later(_CACHE_S, self._comparisons.pop, address)
        if not comparison.done():
            # Leave at least half of the remaining time for the call itself.
            await asyncio.wait([comparison], timeout=min(_TIMEOUT_S, call.remaining_s(loop) / 2))
        if comparison.done() and not comparison.cancelled() and comparison.result():
            message = (
                f"the call is pinned to {address}, which is not this client's address {self._endpoint.address}; "
                "pass both addresses to connect()"
            )
            error = RpcError(Code.UNAVAILABLE, message, executed=False)
            error.names_nodes = True
            raise error

    async def close(self) -> None:
        """Cancel the comparisons in progress."""
        if running := [task for task in self._comparisons.values() if task.cancel()]:
            await asyncio.wait(running)

    async def _is_another_server(self, address: str) -> bool:
        own = self._endpoint
        try:
            pinned = dataclasses.replace(Endpoint.parse(address), labels=own.labels)
        except ValueError:
            return False
        if pinned.scheme != own.scheme or own.is_grpc:  # only native servers report an ID
            return False
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                peer, instance = await self._identify(pinned)
                own_peer, own_instance = await self._identify(own)
        except RpcError, OSError:  # an address does not answer
            return False
        # The workers of one server have different instance IDs, but share a socket address.
        return instance != own_instance and peer != own_peer

    async def _identify(self, endpoint: Endpoint) -> tuple[object, object]:
        """Return the socket address and the instance ID of the server at an endpoint."""
        channel = channel_to(endpoint, self._transports, self._shared)
        assert isinstance(channel, Channel)
        try:
            session = (await channel.connected()).session
            assert isinstance(session, Session)
            peer, local = session.link.get_extra_info("peername"), session.link.get_extra_info("sockname")
            if isinstance(peer, tuple) and local and peer[0] == local[0]:
                peer = peer[1]  # all addresses of this host count as one, so only the port matters
            await session.ping()
            return peer, session.peer_load.get("instance")
        finally:
            await channel.close()


class _Checked(Struct, frozen=True):
    """The handler of a stub that has a pinned route. As a wrapper, it costs nothing for other stubs."""

    pins: PinCheck
    handler: Handler

    async def __call__(self, call: Call) -> Any:
        await self.pins.check(call)
        return await self.handler(call)
