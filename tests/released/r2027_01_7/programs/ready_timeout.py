"""`Client.ready` raises `TimeoutError` if too few servers are available after `timeout_s`."""

import asyncio

import rpcfw


@rpcfw.service("shop.Door")
class Door:
    async def knock(self) -> str:
        return "come in"


async def main() -> None:
    async with rpcfw.serve(Door()) as one, rpcfw.serve(Door()) as other:
        async with rpcfw.connect(one.endpoint, other.endpoint, timeout_s=60) as client:
            await client.ready(Door, nodes=2, timeout_s=60)
            try:
                await client.ready(Door, nodes=3, timeout_s=0.05)
            except TimeoutError:
                pass
            else:
                raise AssertionError("only two servers exist")
            assert await client.stub(Door).knock() == "come in"


if __name__ == "__main__":
    asyncio.run(main())
