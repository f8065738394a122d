"""An idempotent call fails over if a handler's breaker is open, but not if the handler requests the delay itself."""

import asyncio
import contextlib

import rpcfw
from rpcfw.breaker import ConsecutiveFailures, Recovery


@rpcfw.service("shop.Stock")
class Stock:
    async def count(self) -> int:
        raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "the database is down")


@rpcfw.service("shop.Front")
class Front:
    def __init__(self, stock: Stock, asked: list["Front"]) -> None:
        self._stock = stock
        self._asked = asked

    @rpcfw.idempotent
    async def count(self, own_delay: bool) -> int:
        """Fail on the first server that is asked."""
        self._asked.append(self)
        if self is not self._asked[0]:
            return 7
        if own_delay:
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "down for maintenance", {"retry_after_s": 600.0})
        return await self._stock.count()


def breaker() -> ConsecutiveFailures:
    return ConsecutiveFailures(1, recovery=Recovery(open_s=600, max_open_s=600))


async def main() -> None:
    asked: list[Front] = []
    async with (
        rpcfw.serve(Stock()) as backend,
        rpcfw.connect(backend.endpoint, cluster=rpcfw.ClusterOptions(breaker=breaker), retry=None) as inner,
        rpcfw.serve(Front(inner.stub(Stock), asked)) as first,
        rpcfw.serve(Front(inner.stub(Stock), asked)) as second,
        rpcfw.connect(first.endpoint, second.endpoint) as client,
    ):
        with contextlib.suppress(rpcfw.RpcError):
            await inner.stub(Stock).count()  # opens the breaker
        await client.ready(Front, nodes=2)
        assert await client.stub(Front).count(own_delay=False) == 7
        assert len(asked) == 2
        asked.clear()
        try:
            await client.stub(Front).count(own_delay=True)
        except rpcfw.RpcError as error:
            assert (error.details["retry_after_s"], len(asked)) == (600.0, 1)
        else:
            raise AssertionError("the call ignored the delay")


if __name__ == "__main__":
    asyncio.run(main())
