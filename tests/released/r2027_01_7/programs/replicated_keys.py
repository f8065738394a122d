"""A replicated service only accepts a chosen key such as `order-7` if all callers share their keys."""

import asyncio

import rpcfw
import rpcfw.raft
from rpcfw.testing.memory import in_memory


@rpcfw.raft.replicated
@rpcfw.service("shop.Tickets")
class Tickets:
    sold: int = 0

    async def sell(self) -> int:
        self.sold += 1
        return self.sold


@rpcfw.raft.replicated(shared_keys=True)
@rpcfw.service("shop.Tickets")
class SharedTickets(Tickets):
    pass


async def sell_twice(service: type) -> list[object]:
    async with in_memory(service()) as client:
        tickets = rpcfw.with_options(client.stub(service), metadata={":key": "order-7"})
        return await asyncio.gather(tickets.sell(), tickets.sell(), return_exceptions=True)


async def main() -> None:
    assert await sell_twice(SharedTickets) == [1, 1]
    assert [type(each) for each in await sell_twice(Tickets)] == [rpcfw.RpcError] * 2


if __name__ == "__main__":
    asyncio.run(main())
