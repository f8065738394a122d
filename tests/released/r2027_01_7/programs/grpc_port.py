"""A server on a `grpc://` address batches its calls."""

import asyncio

import rpcfw
from rpcfw.grpc import Grpc


@rpcfw.service("shop.Words")
class Words:
    async def split(self, text: str) -> list[str]:
        return await self._split_many(text)

    @rpcfw.batched(max_size=2, max_wait_s=60, copy=True)
    def _split_many(self, texts: list[str]) -> list[list[str]]:
        return [text.split() for text in texts]


async def main() -> None:
    async with (
        rpcfw.serve(Words(), listen="grpc://127.0.0.1:0", protocols=[Grpc()]) as server,
        rpcfw.connect(f"grpc://127.0.0.1:{server.endpoint.port}") as client,
    ):
        words = client.stub(Words)
        assert await asyncio.gather(words.split("green tea"), words.split("milk")) == [["green", "tea"], ["milk"]]


if __name__ == "__main__":
    asyncio.run(main())
