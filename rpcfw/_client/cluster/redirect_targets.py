"""Connections to servers that a client learns about only through a `Redirect` error.

The `redirect_to` option controls which servers are allowed. These servers receive only redirected calls, and are not
monitored with heartbeats or circuit breakers.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from rpcfw._client.cluster.choice import unavailable
from rpcfw._core.call import Call, Recover
from rpcfw._core.endpoint import Endpoint
from rpcfw._protocols.native.client.channel import Channel
from rpcfw._protocols.native.client.connector import ClientResources
from rpcfw.errors import RpcError
from rpcfw.transport import Transport

MAX_REDIRECT_TARGETS = 100
"""The maximum number of redirect targets per client. Redirects to further targets fail."""


class RedirectTargets:
    """Connections to servers that a `Redirect` error pointed to, but that are not among the client's nodes.

    Args:
        permits: returns whether calls may be redirected to an endpoint.
        shared: connection options and shared resources.
        transports: the transport for each scheme.
    """

    def __init__(
        self,
        permits: Callable[[Endpoint], bool],
        shared: ClientResources,
        transports: Mapping[str, Transport],
    ) -> None:
        self._permits = permits
        self._shared = shared
        self._transports = transports
        self._channels: dict[str, Channel] = {}

    async def call(self, address: str, call: Call, recover: Recover | None) -> Any:
        """Send a redirected call to the server at `address`, passing failures to the `recover` callback."""
        began = asyncio.get_running_loop().time()
        try:
            return await self._channel(address).attempt(call)
        except RpcError as error:
            error.endpoint = error.endpoint or address
            if recover is None:
                raise
            again = recover(call, began, error)
        # Await the retry outside the `except` block, so that its errors are not chained to the first one.
        return await again

    async def close(self) -> None:
        """Close the connections."""
        await asyncio.gather(*(channel.close() for channel in self._channels.values()))
        self._channels.clear()

    def _channel(self, address: str) -> Channel:
        channel = self._channels.get(address)
        if channel is None:
            endpoint = Endpoint.parse(address)
            transport = self._transports.get(endpoint.scheme)
            if transport is None or not self._permits(endpoint):
                raise unavailable(
                    f"redirect target {address} is not one of this client's nodes, "
                    "and the redirect_to option does not allow it",
                    {},
                )
            if len(self._channels) >= MAX_REDIRECT_TARGETS:
                raise unavailable(
                    "too many redirect targets that are not among this client's nodes (limit: "
                    f"{MAX_REDIRECT_TARGETS})",
                    {},
                )
            channel = self._channels[address] = Channel(endpoint, transport, self._shared)
        return channel
