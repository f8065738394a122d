"""A `static://` URL may have a comma after its last address."""

import asyncio

import rpcfw


@rpcfw.service("shop.Door")
class Door:
    async def knock(self) -> str:
        return "come in"


async def main() -> None:
    async with rpcfw.serve(Door()) as one, rpcfw.serve(Door()) as other:
        url = f"static://127.0.0.1:{one.endpoint.port},127.0.0.1:{other.endpoint.port},"
        async with rpcfw.connect(url, timeout_s=60) as client:
            await client.ready(Door, nodes=2)
            assert len(client.nodes) == 2
            assert await client.stub(Door).knock() == "come in"


if __name__ == "__main__":
    asyncio.run(main())
