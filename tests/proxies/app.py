"""The service behind the balancers. It appends each order to a ledger that all servers share."""

import asyncio
import dataclasses
import os
from collections.abc import AsyncIterator

import rpcfw

LEDGER = "ledger"
HOLD = "hold"
"""While the working directory has a file with this name, `charge` does not return."""
CHUNK_BYTES = 60_000


@dataclasses.dataclass
class OutOfStock(Exception):
    skus: list[str]


async def count_after_pause(pause_s, chunks):
    await anext(chunks)
    await asyncio.sleep(pause_s)
    return 1 + len([None async for _ in chunks])


def write_to_ledger(order):
    with open(LEDGER, "a") as ledger:
        ledger.write(f"{order} {os.getpid()}\n")


@rpcfw.service("shop.Orders")
class Orders:
    async def charge(self, order: str) -> int:
        """Record an order, and return the server's process ID. This method is not idempotent."""
        write_to_ledger(order)
        await asyncio.sleep(0.02)  # so that each shutdown finds running calls
        while os.path.exists(HOLD):
            await asyncio.sleep(0.02)
        return os.getpid()

    @rpcfw.method(oneway=True)
    async def record(self, order: str) -> None:
        write_to_ledger(order)

    @rpcfw.method(raises=[OutOfStock])
    async def reserve(self, skus: list[str]) -> None:
        if skus:
            raise OutOfStock(skus)

    async def upload(self, chunks: AsyncIterator[bytes]) -> int:
        return sum([len(chunk) async for chunk in chunks])

    async def download(self, chunks: int) -> AsyncIterator[bytes]:
        for _ in range(chunks):
            yield bytes(CHUNK_BYTES)

    async def upload_with_pause(self, pause_s: float, chunks: AsyncIterator[bytes]) -> int:
        return await count_after_pause(pause_s, chunks)

    async def caller(self) -> str:
        return f"{rpcfw.http.current_request().scheme}://{rpcfw.current_call().peer}"
