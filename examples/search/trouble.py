"""Fault injection middleware that makes a server fail or delay its calls. It is only for the demo."""

import asyncio
import enum
from typing import Any

import rpcfw

SLOW_S = 0.25


class Behaviour(enum.Enum):
    """How a server responds to calls."""

    HEALTHY = "healthy"
    FAILING = "failing"
    """Each call fails with UNAVAILABLE, as if the server had lost its disk."""
    SLOW = "slow"
    """Each call waits for `SLOW_S` before it begins."""


class Trouble:
    """Server middleware that injects failures or delays.

    Attributes:
        behaviour: the server's current behaviour.
    """

    def __init__(self) -> None:
        self.behaviour = Behaviour.HEALTHY

    async def follow(self, lines: asyncio.StreamReader) -> None:
        """Read one `Behaviour` per line until the end of the stream."""
        async for line in lines:
            self.behaviour = Behaviour(line.decode().strip())

    def __call__(self, handler: rpcfw.Handler) -> rpcfw.Handler:
        async def troubled(call: rpcfw.Call) -> Any:
            if self.behaviour is Behaviour.FAILING:
                raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "failure injected by the demo")
            if self.behaviour is Behaviour.SLOW:
                await asyncio.sleep(SLOW_S)
            return await handler(call)

        return troubled
