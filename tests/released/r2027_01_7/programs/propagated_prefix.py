"""A name in `Propagate` that ends with `*` forwards all metadata with that prefix, and nothing else."""

import asyncio

import rpcfw
from rpcfw.middleware import Propagate


@rpcfw.service("shop.Stock")
class Stock:
    async def received(self) -> dict[str, str]:
        return {name: value for name, value in rpcfw.current_call().metadata.items() if name.startswith("x-md-")}


@rpcfw.service("shop.Orders")
class Orders:
    def __init__(self, stock: Stock) -> None:
        self._stock = stock

    async def forwarded(self) -> dict[str, str]:
        return await self._stock.received()


async def main() -> None:
    shared = {"x-md-global-tenant": "acme", "x-md-global-lane": "blue"}
    async with (
        rpcfw.serve(Stock()) as backend,
        rpcfw.connect(backend.endpoint, middleware=[Propagate("x-md-global-*")]) as inner,
        rpcfw.serve(Orders(inner.stub(Stock))) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        orders = rpcfw.with_options(client.stub(Orders), metadata=shared | {"x-md-local-user": "ada"})
        assert await orders.forwarded() == shared


if __name__ == "__main__":
    asyncio.run(main())
