"""The owner and the holder that `test_dead_holders` runs as processes."""

import asyncio
import gc
import sys

import rpcfw

LEASE_S = 2.0


@rpcfw.service
class Item:
    def __init__(self, owner):
        self._owner = owner

    async def touch(self) -> None:
        pass

    @rpcfw.on_release
    async def close(self):
        self._owner.cleanups += 1


@rpcfw.service
class Owner:
    cleanups = 0

    async def create(self, count: int) -> list[rpcfw.Ref[Item]]:
        return [Item(self) for _ in range(count)]

    async def cleaned_up(self) -> int:
        return self.cleanups

    async def memory(self) -> int:
        """Return the number of allocated blocks. Resident memory would include free blocks that Python keeps."""
        gc.collect()
        return sys.getallocatedblocks()


async def own():
    async with rpcfw.serve(Owner(), limits=rpcfw.Limits(reference_lease_s=LEASE_S)) as server:
        print(server.endpoint, flush=True)
        await server.wait_closed()


async def hold(endpoint, count):
    async with rpcfw.connect(endpoint) as client:
        owner = client.stub(Owner)
        items = await owner.create(int(count))
        await items[-1].touch()
        print("holding", flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(hold(*sys.argv[1:]) if sys.argv[1:] else own())
