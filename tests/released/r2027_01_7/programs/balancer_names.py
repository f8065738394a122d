"""`LeastConnections`, `WeightedRoundRobin` and `IPHash` balance a client's calls."""

import asyncio
import collections

import rpcfw
from rpcfw.balancer import Balancer, IPHash, LeastConnections, WeightedRoundRobin


@rpcfw.service("shop.Stock")
class Stock:
    def __init__(self, name: str) -> None:
        self._name = name

    async def warehouse(self) -> str:
        return self._name


async def shares(urls: list[str], balancer: Balancer) -> collections.Counter[str]:
    async with rpcfw.connect(*urls, balancer=balancer, timeout_s=60) as client:
        await client.ready(Stock, 2)
        stock = client.stub(Stock)
        return collections.Counter([await stock.warehouse() for _ in range(8)])


async def main() -> None:
    async with rpcfw.serve(Stock("east")) as east, rpcfw.serve(Stock("west")) as west:
        urls = [f"{east.endpoint}?weight=300", f"{west.endpoint}?weight=100"]
        assert await shares(urls, WeightedRoundRobin()) == {"east": 6, "west": 2}
        assert len(await shares(urls, IPHash())) == 1
        assert (await shares(urls, LeastConnections())).total() == 8


if __name__ == "__main__":
    asyncio.run(main())
