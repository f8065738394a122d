"""A client that routes each key to its shard."""

import asyncio
from collections.abc import Mapping
from contextlib import AsyncExitStack
from types import TracebackType
from typing import Self

from examples.consensus.store import Store
from examples.consensus.store.machine import Entry
from examples.replication.shards.placing import shard_of


class ShardedStore:
    """A client for a store that is split into shards. Use it with ``async with``.

        async with ShardedStore({"a": "tcp://10.0.0.1:7001,tcp://10.0.0.2:7001,...", "b": ...}) as store:
            await store.put("tea", b"3")

    Args:
        shards: the comma-separated server addresses of each shard, by name. The names determine key placement, so they
            must not change. The addresses may.
        timeout_s: the timeout for each call.
        token: the servers' shared secret, if they have one.
    """

    def __init__(self, shards: Mapping[str, str], *, timeout_s: float = 10.0, token: str = "") -> None:
        if not shards:
            raise ValueError("shards={} is empty: at least one shard is required")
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
        """Return the `Store` of a key's shard. Use it for locks, leases, watches and other single-shard operations."""
        return self._stores[shard_of(key, self._stores)]

    async def get(self, key: str) -> bytes | None:
        """Return the value of a key, or None if it does not exist."""
        return await self.shard(key).get(key)

    async def put(self, key: str, value: bytes) -> int:
        """Set a value and return its revision within the key's shard."""
        return await self.shard(key).put(key, value)

    async def delete(self, key: str) -> bool:
        """Delete a key and return whether it existed."""
        return await self.shard(key).delete(key)

    async def entries(self, prefix: str = "") -> list[Entry]:
        """Return all entries whose keys have this prefix. The result is not a consistent snapshot across shards."""
        pages = await asyncio.gather(*(store.entries(prefix) for store in self._stores.values()))
        return sorted((entry for page in pages for entry in page.entries), key=lambda entry: entry.key)
