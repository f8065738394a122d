"""Batched calls with arrays, and a stream from a blocking generator."""

import asyncio
from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

import rpcfw

Vector = NDArray[np.float32]


@rpcfw.service
class Model:
    def __init__(self) -> None:
        self.batches = []

    async def double(self, vector: Vector) -> Vector:
        return await self._double_many(vector)

    @rpcfw.batched(max_size=3, max_wait_s=60, copy=False)
    def _double_many(self, rows: list[Vector]) -> list[Vector]:
        self.batches.append(len(rows))
        return list(np.stack(rows) * 2)

    @rpcfw.in_thread
    def generate(self, prompt: str) -> Iterator[str]:
        yield from prompt.upper().split()


async def main() -> None:
    service = Model()
    async with rpcfw.serve(service) as server, rpcfw.connect(server.endpoint, wait_for_ready=True) as client:
        model = client.stub(Model)
        vectors = await asyncio.gather(*(model.double(np.full(2, number, np.float32)) for number in range(3)))
        assert ([vector.tolist() for vector in vectors], service.batches) == ([[0, 0], [2, 2], [4, 4]], [3])
        assert [token async for token in model.generate("more tea")] == ["MORE", "TEA"]


if __name__ == "__main__":
    asyncio.run(main())
