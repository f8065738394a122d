"""Middleware by which the demo makes a server fail its calls or answer slowly, to show how clients react.

A real server needs none of this.
"""

from __future__ import annotations

import asyncio
import enum
from typing import Any

import rpcfw

SLOW_S = 0.25


class Behaviour(enum.Enum):
    """How a server answers its calls."""

    HEALTHY = "healthy"
    FAILING = "failing"
    """Each call fails with UNAVAILABLE, as if the server had lost its disk."""
    SLOW = "slow"
    """Each call waits for `SLOW_S` before it begins."""


class Trouble:
    """Middleware of one server.

    Attributes:
        behaviour: how the server answers now.
    """

    def __init__(self) -> None:
        self.behaviour = Behaviour.HEALTHY

    async def follow(self, lines: asyncio.StreamReader) -> None:
        """Take a `Behaviour` from each line, until there are no more."""
        async for line in lines:
            self.behaviour = Behaviour(line.decode().strip())

    def __call__(self, handler: rpcfw.Handler) -> rpcfw.Handler:
        async def troubled(call: rpcfw.Call) -> Any:
            if self.behaviour is Behaviour.FAILING:
                raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "this server was told to fail its calls")
            if self.behaviour is Behaviour.SLOW:
                await asyncio.sleep(SLOW_S)
            return await handler(call)

        return troubled
