"""A registry for tests: a store in memory that servers and clients share.

There is one store for each event loop, so that tests with different seeds share nothing. The store itself is in
`rpcfw.registry.memory`.
"""

from __future__ import annotations

import asyncio
import weakref

from rpcfw.registry import MemoryRegistry, MemoryStore


class FakeRegistry:
    """Makes registries that share one store. Call it wherever a server or client needs a registry.

        registry = rpcfw_registry()
        async with rpcfw.connect(registry) as client: ...

    Args:
        lease_s: seconds after which the registration of a dead server expires.
    """

    def __init__(self, *, lease_s: float = 10.0) -> None:
        self._lease_s = lease_s
        self._stores: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, MemoryStore] = (
            weakref.WeakKeyDictionary()
        )

    def __call__(self) -> MemoryRegistry:
        """Another registry with the same store."""
        return MemoryRegistry(self.store)

    @property
    def store(self) -> MemoryStore:
        """The store of the running loop; `stop` and `start` simulate an outage."""
        loop = asyncio.get_running_loop()
        if loop not in self._stores:
            self._stores[loop] = MemoryStore(lease_s=self._lease_s)
        return self._stores[loop]
