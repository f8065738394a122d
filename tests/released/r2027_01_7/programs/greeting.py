"""The service that the other programs here share, and the smallest program there is."""

import asyncio

import rpcfw


@rpcfw.service("hall.Greeter", version="1.0")
class Greeter:
    """Greets people."""

    def __init__(self, name: str = "") -> None:
        self.name = name

    @rpcfw.idempotent
    async def hello(self, name: str) -> str:
        """Greet somebody."""
        return f"Hello, {name}!"

    @rpcfw.idempotent
    async def where(self, sku: str = "tea") -> str:
        """Which server answers."""
        return self.name

    async def forever(self) -> None:
        """Never reply."""
        await asyncio.Event().wait()


async def main() -> None:
    async with rpcfw.serve(Greeter()) as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(Greeter).hello("Ada") == "Hello, Ada!"


if __name__ == "__main__":
    asyncio.run(main())
