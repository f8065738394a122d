"""A competing transaction that measures how long an order blocks access to a product."""

import asyncio
import functools
from collections.abc import Awaitable, Callable

import rpcfw
from examples.transactions.context import new_gid
from examples.transactions.demo.processes import ShopProcesses
from examples.transactions.scheme import BRANCH, GID, Scheme
from examples.transactions.shop.servers import COORDINATED

PAUSE_S = 0.01
LIMIT_S = 120.0


class Rival:
    """Takes a product out of stock in a separate transaction.

    If the shop does not use the example coordinator, it updates the product in a plain local transaction instead.

    Attributes:
        gid: the ID of the competing transaction.
    """

    def __init__(self, shop: ShopProcesses, scheme: str, stock: rpcfw.Client, sku: str) -> None:
        self.gid = new_gid(scheme)
        self._shop = shop
        self._sku = sku
        self._take: Callable[[], Awaitable[object]] = self._change
        self._method: rpcfw.MethodSpec | None = None
        for kind in (each.Stock for name, each in COORDINATED.items() if name == scheme):
            methods = rpcfw.spec_of(kind).methods.values()
            self._method = method = next(each for each in methods if each.marker(Scheme) is not None)
            stub = rpcfw.with_options(stock.stub(kind), metadata={GID: self.gid, BRANCH: "rival"})
            self._take = functools.partial(getattr(stub, method.attribute), sku, 1)

    async def begin(self) -> None:
        """Register the transaction while the coordinator is still running."""
        if self._method is not None:
            marker = self._method.marker(Scheme)
            assert marker is not None
            await self._shop.coordinator.begin(self.gid, LIMIT_S)
            await self._shop.coordinator.enlist(self.gid, "rival", self._method.path, marker.note)

    async def take(self) -> float:
        """Take the product, retrying until that succeeds. Return the elapsed time."""
        now = asyncio.get_running_loop().time
        began = now()
        while True:
            try:
                await self._take()
            except rpcfw.RpcError, rpcfw.ServiceError:
                await asyncio.sleep(PAUSE_S)
            else:
                return now() - began

    async def give_back(self) -> None:
        """Abort the transaction."""
        if self._method is not None:
            await self._shop.coordinator.decide(self.gid, False)
            await self._shop.settled()

    async def _change(self) -> None:
        await self._shop.write("stock", "UPDATE stock SET frozen = frozen WHERE sku = ?", self._sku)
