"""Nodes that only a server has named, when it sent a call on to them. `redirect_to` decides which of them are used.

A guest takes the calls that are sent on to it and no others. It has no heartbeats and no breaker.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from rpcfw._client.cluster.choice import unavailable
from rpcfw._core.call import Call, Recover
from rpcfw._core.endpoint import Endpoint
from rpcfw._protocols.native.client.channel import Channel
from rpcfw._protocols.native.client.connector import Shared
from rpcfw.errors import RpcError
from rpcfw.transport import Transport

MAX_GUESTS = 100
"""The number that a client connects to; calls are not sent on to further ones."""


class RedirectTargets:
    """The connections to guests.

    Args:
        permits: whether calls may be sent on to an endpoint.
        shared: how connections are kept.
        transports: by scheme.
    """

    def __init__(
        self, permits: Callable[[Endpoint], bool], shared: Shared, transports: Mapping[str, Transport]
    ) -> None:
        self._permits = permits
        self._shared = shared
        self._transports = transports
        self._channels: dict[str, Channel] = {}

    async def call(self, address: str, call: Call, recover: Recover | None) -> Any:
        """Make a call there; what `recover` makes of a failure is the outcome."""
        began = asyncio.get_running_loop().time()
        try:
            return await self._channel(address).attempt(call)
        except RpcError as error:
            error.endpoint = error.endpoint or address
            if recover is None:
                raise
            again = recover(call, began, error)
        return await again

    async def close(self) -> None:
        """Close the connections."""
        channels = list(self._channels.values())
        self._channels.clear()
        await asyncio.gather(*(channel.close() for channel in channels))

    def _channel(self, address: str) -> Channel:
        channel = self._channels.get(address)
        if channel is None:
            endpoint = Endpoint.parse(address)
            transport = self._transports.get(endpoint.scheme)
            if transport is None or not self._permits(endpoint):
                raise unavailable(
                    f"{address} is none of this client's nodes, and redirect_to does not let calls go there",
                    {},
                )
            if len(self._channels) >= MAX_GUESTS:
                raise unavailable(
                    f"calls were sent on to {MAX_GUESTS} nodes that this client does not know", {}
                )
            channel = self._channels[address] = Channel(endpoint, transport, self._shared)
        return channel
