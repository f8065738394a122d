"""The client: a store that knows which shard has a key."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import AsyncExitStack
from types import TracebackType
from typing import Self

from examples.consensus.store import Store
from examples.consensus.store.machine import Entry
from examples.replication.shards.placing import shard_of


class ShardedStore:
    """Several stores as one. Use it as ``async with``.

        async with ShardedStore({"a": "tcp://10.0.0.1:7001,tcp://10.0.0.2:7001,...", "b": ...}) as store:
            await store.put("tea", b"3")

    Args:
        shards: by name, the addresses of each shard's servers, with commas between them. The names decide where keys
            are, so they stay; addresses may change.
        timeout_s: for each call.
        token: the secret of all servers, if they have one.
    """

    def __init__(self, shards: Mapping[str, str], *, timeout_s: float = 10.0, token: str = "") -> None:
        if not shards:
            raise ValueError("shards={} has none: a key would belong nowhere")
        self._stores = {
            name: Store.connect(servers, timeout_s=timeout_s, token=token)
            for name, servers in sorted(shards.items())
        }
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        for store in self._stores.values():
            await self._stack.enter_async_context(store)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._stack.aclose()

    def shard(self, key: str) -> Store:
        """The store that has a key: for locks, leases, watches, and whatever else it can do with keys of one shard."""
        return self._stores[shard_of(key, self._stores)]

    async def get(self, key: str) -> bytes | None:
        """The value of a key, None where there is none."""
        return await self.shard(key).get(key)

    async def put(self, key: str, value: bytes) -> int:
        """Set a value; gives its revision in the key's shard."""
        return await self.shard(key).put(key, value)

    async def delete(self, key: str) -> bool:
        """Delete a key; whether there was one."""
        return await self.shard(key).delete(key)

    async def entries(self, prefix: str = "") -> list[Entry]:
        """All entries whose keys have this prefix. The shards are not read at the same moment."""
        pages = await asyncio.gather(*(store.entries(prefix) for store in self._stores.values()))
        return sorted((entry for page in pages for entry in page.entries), key=lambda entry: entry.key)
