"""A subclass of the release's skeleton overrides its interface's guard, and calls its local method."""

import asyncio

from bakery.oven_stubs.ovens import KitchenSkeleton, KitchenStub
from bakery.ovens import Oven

import rpcfw


class Bakery(KitchenSkeleton):
    has_staff = True

    def is_open(self) -> bool:
        return self.has_staff

    async def reserve(self) -> rpcfw.Ref[Oven]:
        return self.preheat()


async def main() -> None:
    bakery = Bakery()
    async with rpcfw.serve(bakery) as server, rpcfw.connect(server.endpoint) as client:
        kitchen = KitchenStub(client)
        async with await kitchen.reserve() as oven:
            assert await oven.temperature() == 220
        bakery.has_staff = False
        try:
            await kitchen.reserve()
        except rpcfw.RpcError as error:
            assert error.code is rpcfw.Code.PERMISSION_DENIED
        else:
            raise AssertionError("the guard admitted the call")


if __name__ == "__main__":
    asyncio.run(main())
