"""During `shutdown_delay_s`, a server fails its health checks and still serves new clients."""

import asyncio

import rpcfw
from rpcfw.health import Health, Status


@rpcfw.service("shop.Door")
class Door:
    async def knock(self) -> str:
        return "come in"


async def main() -> None:
    limits = rpcfw.Limits(shutdown_delay_s=600)
    async with asyncio.timeout(60), rpcfw.serve(Door(), limits=limits, grace_s=1200) as server:
        async with rpcfw.connect(server.endpoint, timeout_s=60) as balancer:
            health = balancer.stub(Health)
            assert await health.check("") is Status.SERVING
            draining = asyncio.create_task(server.drain())
            while await health.check("") is not Status.NOT_SERVING:
                await asyncio.sleep(0.01)
        async with rpcfw.connect(server.endpoint, timeout_s=60) as client:
            assert await client.stub(Door).knock() == "come in"
        assert not draining.done()
        await server.close()
        await draining


if __name__ == "__main__":
    asyncio.run(main())
