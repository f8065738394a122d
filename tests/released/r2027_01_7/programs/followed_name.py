"""A client that connects to a name calls whichever server holds it, and a `#` is part of a name."""

import asyncio

import rpcfw
from rpcfw import naming


@rpcfw.service("shop.Stock")
class Stock:
    def __init__(self, name: str) -> None:
        self._name = name

    async def warehouse(self) -> str:
        return self._name


async def main() -> None:
    async with (
        asyncio.timeout(60),
        naming.serve("tcp://127.0.0.1:0") as registry,
        rpcfw.serve(Stock("east")) as east,
        rpcfw.serve(Stock("west")) as west,
    ):
        url = f"rpcfw://127.0.0.1:{registry.endpoint.port}"
        name = f"{url}/stock"
        async with naming.bind(name, east) as binding, rpcfw.connect(name, timeout_s=60) as client:
            await client.ready(Stock)
            stock = client.stub(Stock)
            assert await stock.warehouse() == "east"
            assert not binding.lost
            async with naming.rebind(name, west):
                while await stock.warehouse() != "west" or not binding.lost:
                    await asyncio.sleep(0.05)

        async with naming.bind(f"{url}/shelf#1", east), naming.bind(f"{url}/shelf#2", west):
            assert sorted(await naming.names(url)) == ["shelf#1", "shelf#2"]
            async with naming.lookup(f"{url}/shelf#2", Stock, timeout_s=60) as stock:
                assert await stock.warehouse() == "west"


if __name__ == "__main__":
    asyncio.run(main())
