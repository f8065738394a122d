"""A new client's first call waits for all nodes, and so goes to the server that later calls of its host go to."""

import asyncio

import rpcfw
from rpcfw.balancer import IpHash


@rpcfw.service
class Shop:
    def __init__(self, name: str) -> None:
        self._name = name

    async def name(self) -> str:
        return self._name


async def main() -> None:
    names = set()
    async with rpcfw.serve(Shop("a")) as first, rpcfw.serve(Shop("b")) as second:
        for endpoints in ([first.endpoint, second.endpoint], [second.endpoint, first.endpoint]):
            cluster = rpcfw.ClusterOptions(first_call_wait_s=20.0)
            async with rpcfw.connect(*endpoints, balancer=IpHash(), cluster=cluster) as client:
                for _ in range(2):
                    names.add(await client.stub(Shop).name())
    assert len(names) == 1


if __name__ == "__main__":
    asyncio.run(main())
