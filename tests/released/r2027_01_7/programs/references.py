"""A remote reference, a callback, and the release of the reference."""

import asyncio
from typing import Protocol

import rpcfw

closed = asyncio.Queue()


@rpcfw.service
class Listener(Protocol):
    async def changed(self, count: int) -> None: ...


@rpcfw.service
class Cart(rpcfw.Remote):
    def __init__(self, listener: Listener) -> None:
        self._listener, self._items = listener, []

    async def add(self, item: str) -> None:
        self._items.append(item)
        await self._listener.changed(len(self._items))

    @rpcfw.on_release
    async def close(self) -> None:
        await closed.put(self._items)


@rpcfw.service
class Shop:
    async def open(self, listener: rpcfw.Ref[Listener]) -> rpcfw.Ref[Cart]:
        return Cart(listener)


class Display:
    def __init__(self) -> None:
        self.counts = []

    async def changed(self, count: int) -> None:
        self.counts.append(count)


async def main() -> None:
    display = Display()
    async with rpcfw.serve(Shop()) as server, rpcfw.connect(server.endpoint) as client:
        async with await client.stub(Shop).open(display) as cart:
            await cart.add("tea")
            await cart.add("milk")
        assert (await closed.get(), display.counts) == (["tea", "milk"], [1, 2])
        try:
            await cart.add("sugar")
        except rpcfw.ReferenceLost:
            return
    raise AssertionError("the released reference still works")


if __name__ == "__main__":
    asyncio.run(main())
