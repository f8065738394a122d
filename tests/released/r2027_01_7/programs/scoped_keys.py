"""Idempotency keys that are scoped to a tenant, on a client whose options come from a file with variables."""

import asyncio
import os
import pathlib
from unittest import mock

import rpcfw
import rpcfw.config
from rpcfw.middleware import IdempotencyCache, MemoryIdempotencyStore


@rpcfw.service
class Orders:
    count = 0

    async def buy(self, sku: str) -> int:
        self.count += 1
        return self.count


async def main() -> None:
    pathlib.Path("client.toml").write_text('[rpcfw.client]\nservers = ["tcp://127.0.0.1:${RELEASED_ORDERS_PORT}"]\n')
    cache = IdempotencyCache(store=MemoryIdempotencyStore(), scope=lambda call: call.metadata["tenant"])
    async with rpcfw.serve(Orders(), middleware=[cache]) as server:
        with mock.patch.dict(os.environ, RELEASED_ORDERS_PORT=str(server.endpoint.port)):
            async with rpcfw.config.connect("client.toml") as client:
                numbers = [
                    await rpcfw.with_options(client.stub(Orders), metadata={":key": "one", "tenant": name}).buy("tea")
                    for name in ("acme", "other", "acme")
                ]
    assert numbers == [1, 2, 1]


if __name__ == "__main__":
    asyncio.run(main())
