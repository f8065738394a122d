"""With `calls_per_connection`, the gRPC client opens a new connection after that many calls."""

import asyncio
import collections

import rpcfw
from rpcfw.grpc import Grpc


@rpcfw.service("shop.Door")
class Door:
    async def caller(self) -> str:
        return str(rpcfw.current_call().peer)


async def main() -> None:
    async with rpcfw.serve(Door(), protocols=[Grpc()]) as server:
        url = f"grpc://127.0.0.1:{server.endpoint.port}?calls_per_connection=3"
        async with rpcfw.connect(url, timeout_s=60) as client:
            callers = [await client.stub(Door).caller() for _ in range(7)]
    assert [*collections.Counter(callers).values()] == [3, 3, 1], callers


if __name__ == "__main__":
    asyncio.run(main())
