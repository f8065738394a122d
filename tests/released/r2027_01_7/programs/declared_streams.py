"""A stream can be declared as a subscription or a download, and a unary method cannot."""

import asyncio
from collections.abc import AsyncIterator

import rpcfw


@rpcfw.service("shop.Catalog")
class Catalog:
    @rpcfw.method(subscription=True)
    async def watch_price(self) -> AsyncIterator[int]:
        yield 325
        await asyncio.Event().wait()

    @rpcfw.method(subscription=False)
    async def export(self) -> AsyncIterator[bytes]:
        yield b"tea"
        yield b"milk"


async def main() -> None:
    async with (
        rpcfw.serve(Catalog()) as server,
        rpcfw.connect(server.endpoint, cluster=rpcfw.ClusterOptions()) as client,
    ):
        catalog = client.stub(Catalog)
        async with rpcfw.aclosing(catalog.watch_price()) as prices:
            assert await anext(prices) == 325
        assert [chunk async for chunk in catalog.export()] == [b"tea", b"milk"]
    try:

        @rpcfw.service("shop.Prices")
        class Prices:
            @rpcfw.method(subscription=True)
            async def price(self) -> int:
                return 325

    except rpcfw.InterfaceError as error:
        assert "subscription" in str(error)
    else:
        raise AssertionError("a unary method was accepted as a subscription")


if __name__ == "__main__":
    asyncio.run(main())
