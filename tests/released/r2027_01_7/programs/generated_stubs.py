"""Stubs and a skeleton that the release generated, on both sides of the wire."""

import asyncio
import datetime
import decimal
import inspect
from collections.abc import AsyncIterator

from bakery.contract import Bread, Card, Cash, Counter, Grain, Order, SoldOut
from bakery.stubs.contract import CounterBlockingStub, CounterSkeleton, CounterStub

import rpcfw
import rpcfw.blocking

RYE, BAGUETTE = Bread("rye", slices=12), Bread("baguette", Grain.WHEAT)
READY = datetime.datetime(2026, 5, 1, 12, 0, tzinfo=datetime.UTC)


class Bakery(CounterSkeleton):
    def __init__(self) -> None:
        self.greeted: asyncio.Queue[str] = asyncio.Queue()

    async def price(self, name: str, grain: Grain = Grain.RYE) -> decimal.Decimal:
        return decimal.Decimal("1.20" if grain is Grain.WHEAT else "3.50")

    async def order(self, order: Order, pay: Card | Cash | None = None) -> Order:
        if order.breads[0].name == "cake":
            raise SoldOut("cake", left=1)
        return Order(order.breads, order.ready_at, {"paid": type(pay).__name__})

    async def greet(self, name: str) -> None:
        self.greeted.put_nowait(name)

    async def bake(self, count: int) -> AsyncIterator[Bread]:
        for _ in range(count):
            yield RYE

    async def deliver(self, sacks: AsyncIterator[bytes]) -> int:
        return sum([len(sack) async for sack in sacks])

    async def slice(self, breads: AsyncIterator[Bread], slices: int = 12) -> AsyncIterator[Bread]:
        async for bread in breads:
            yield Bread(bread.name, bread.grain, slices)


async def sacks() -> AsyncIterator[bytes]:
    yield b"flour"
    yield b"salt"


async def breads() -> AsyncIterator[Bread]:
    yield BAGUETTE


async def use(bakery: Bakery, counter: CounterStub | Counter) -> None:
    assert await counter.price("baguette", grain=Grain.WHEAT) == decimal.Decimal("1.20")
    placed = await counter.order(Order([RYE], READY), Cash(decimal.Decimal(5)))
    assert placed == Order([RYE], READY, {"paid": "Cash"})
    try:
        await counter.order(Order([Bread("cake")], READY))
    except SoldOut as error:
        assert (error.name, error.left) == ("cake", 1)
    else:
        raise AssertionError("a cake was sold")
    await counter.greet("Ada")
    assert await bakery.greeted.get() == "Ada"
    assert [bread async for bread in counter.bake(2)] == [RYE, RYE]
    assert await counter.deliver(sacks()) == 9
    assert [bread.slices async for bread in counter.slice(breads(), 8)] == [8]


def use_blocking(address: str) -> None:
    with rpcfw.blocking.connect(address) as client:
        counter = CounterBlockingStub(client)
        assert counter.price("rye") == decimal.Decimal("3.50")
        assert counter.with_options(timeout_s=5.0).order(Order([RYE], READY), Card("1")).notes == {
            "paid": "Card"
        }
        assert list(counter.bake(2)) == [RYE, RYE]
        assert counter.deliver([b"flour"]) == 5
        assert [bread.slices for bread in counter.slice([BAGUETTE])] == [12]


async def main() -> None:
    bakery = Bakery()
    async with rpcfw.serve(bakery) as server, rpcfw.connect(server.endpoint) as client:
        await use(bakery, CounterStub(client))
        await use(bakery, CounterStub(client).with_options(timeout_s=5.0))
        await use(bakery, client.stub(Counter))
        await asyncio.to_thread(use_blocking, str(server.endpoint))
    assert inspect.isabstract(CounterSkeleton)


if __name__ == "__main__":
    asyncio.run(main())
