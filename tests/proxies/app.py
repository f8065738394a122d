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


@dataclasses.dataclass
class Entry:
    line: int
    order: str
    server: int


async def count_after_pause(pause_s, chunks):
    await anext(chunks)
    await asyncio.sleep(pause_s)
    return 1 + len([None async for _ in chunks])


def write_to_ledger(order):
    with open(LEDGER, "a") as ledger:
        ledger.write(f"{order} {os.getpid()}\n")


def read_ledger():
    with open(LEDGER) as ledger:
        return [line.split()[0] for line in ledger if line.endswith("\n")]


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

    @rpcfw.http.get("/", media_type="text/html")
    async def page(self) -> str:
        return '<link rel="icon" href="data:,">Orders'

    @rpcfw.http.get("/ledger")
    @rpcfw.resumable(after="line")
    async def follow(self, after: int | None = None) -> AsyncIterator[Entry]:
        """Send the new orders in the ledger, with this server's process ID. The order "closed" ends the feed."""
        if after is None:
            after = rpcfw.start_after(len(read_ledger()))
        while True:
            for order in read_ledger()[after:]:
                if order == "closed":
                    raise rpcfw.RpcError(rpcfw.Code.NOT_FOUND, "the ledger is closed")
                after += 1
                yield Entry(after, order, os.getpid())
            await asyncio.sleep(0.02)

    async def caller(self) -> str:
        return f"{rpcfw.http.current_request().scheme}://{rpcfw.current_call().peer}"
