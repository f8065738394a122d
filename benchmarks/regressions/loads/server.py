"""The service of the loads, and its server."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import rpcfw
from benchmarks.regressions.loads.traffic import Traffic
from rpcfw.grpc import Grpc
from rpcfw.http import Http

SERVICE = "load.Load"
_SLOW_LINK_LIMITS = rpcfw.Limits(stall_s=1)
"""With this timeout, a load of three seconds outlasts it. All other loads have the default limits."""


def new_service(traffic: Traffic) -> Any:
    """Return a service class with a method for each kind of call."""
    size = traffic.load.message_bytes

    @rpcfw.service(SERVICE)
    class Service:
        async def ping(self) -> None:
            pass

        async def request(self, data: bytes) -> int:
            return await traffic.receive(data, data[0] * size)

        async def reply(self, first: int) -> bytes:
            return traffic.messages[first]

        @rpcfw.method(oneway=True)
        async def oneway(self, data: bytes) -> None:
            if await self.request(data) == size:
                traffic.completed.value += 1

        async def download(self, first: int) -> AsyncIterator[bytes]:
            async for message in traffic.produce(first):
                yield message

        async def upload(self, parts: AsyncIterator[bytes]) -> int:
            return await traffic.consume(parts)

        async def both(self, parts: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
            async for part in parts:
                yield part

    return Service


async def run_server(traffic: Traffic) -> None:
    """Serve all three protocols on one port, until the process is killed."""
    service = new_service(traffic)
    limits = _SLOW_LINK_LIMITS if traffic.load.has_slow_link else rpcfw.Limits()
    protocols = [Grpc(), Http()]
    async with rpcfw.serve(
        service(), listen="tcp://127.0.0.1:0", protocols=protocols, limits=limits
    ) as server:
        traffic.port.value = server.endpoint.port
        traffic.arrived.release()
        await asyncio.Future()
