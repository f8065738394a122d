"""An in-memory registry for tests, with a store that servers and clients share.

There is one store for each event loop, so that tests with different seeds share nothing. The store itself is in
`rpcfw.registry.memory`.
"""

import asyncio
import weakref

from rpcfw.registry import MemoryRegistry, MemoryStore


class FakeRegistry:
    """A factory for in-memory registries that share one store. Call it once for each server or client.

    Args:
        lease_s: the time in seconds after which a crashed server's registration expires.

    Example:
        ```python
        # The pytest fixture `rpcfw_registry` is a FakeRegistry.
        registry = rpcfw_registry()
        async with rpcfw.connect(registry) as client:
            ...
        ```
    """

    def __init__(self, *, lease_s: float = 10.0) -> None:
        self._lease_s = lease_s
        self._stores: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, MemoryStore] = (
            weakref.WeakKeyDictionary()
        )

    def __call__(self) -> MemoryRegistry:
        """Return a new registry that uses the shared store."""
        return MemoryRegistry(self.store)

    @property
    def store(self) -> MemoryStore:
        """The shared store for the running event loop. Call its `stop` and `start` methods to simulate an outage."""
        loop = asyncio.get_running_loop()
        if loop not in self._stores:
            self._stores[loop] = MemoryStore(lease_s=self._lease_s)
        return self._stores[loop]
