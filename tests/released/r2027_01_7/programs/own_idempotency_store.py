"""A custom store keeps each `Outcome` as bytes, and reports one that it does not know."""

import asyncio

import rpcfw
from rpcfw.middleware import IdempotencyCache, Outcome


class Store:
    memory = "own"

    def __init__(self) -> None:
        self.records: dict[bytes, bytes | None] = {}

    async def begin(self, key: bytes, method: rpcfw.MethodSpec, since: float | None) -> Outcome | None:
        if key not in self.records:
            self.records[key] = None
            return None
        if (data := self.records[key]) is None:
            return Outcome.unknown(method, "it has not finished")
        return Outcome.decode(method, data)

    async def finish(self, key: bytes, method: rpcfw.MethodSpec, outcome: Outcome) -> None:
        self.records[key] = outcome.encode(method)

    async def forget(self, key: bytes, method: rpcfw.MethodSpec) -> None:
        del self.records[key]


@rpcfw.service
class Orders:
    count = 0

    async def buy(self, sku: str) -> int:
        self.count += 1
        return self.count


async def main() -> None:
    store = Store()
    cache = IdempotencyCache(store=store, scope=lambda call: None)
    async with rpcfw.serve(Orders(), middleware=[cache]) as server, rpcfw.connect(server.endpoint) as client:
        orders = rpcfw.with_options(client.stub(Orders), metadata={":key": "order-7"})
        assert [await orders.buy("tea"), await orders.buy("tea")] == [1, 1]
        store.records = dict.fromkeys(store.records)
        (error,) = await asyncio.gather(orders.buy("tea"), return_exceptions=True)
        assert (error.code, error.details["outcome"]) == (rpcfw.Code.ABORTED, "unknown")


if __name__ == "__main__":
    asyncio.run(main())
