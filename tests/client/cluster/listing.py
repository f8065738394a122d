"""A registry whose entries a test sets directly, and a transport with one address that stays connecting."""

import asyncio

import rpcfw
from rpcfw import ClusterOptions, Endpoint
from rpcfw.balancer import RoundRobin
from rpcfw.registry import MemoryRegistry, Registration
from rpcfw.transport import MemoryTransport


def entry(name, **fields):
    """Return the registration of `Desk` at `mem://name`. The name may have a query."""
    return Registration("tests.Desk", Endpoint.parse(f"mem://{name}"), **fields)


class Listing(MemoryRegistry):
    """Sends each list of entries to one client. It does not answer until the first `publish`."""

    def __init__(self):
        super().__init__()
        self._snapshots = asyncio.Queue()

    def publish(self, *entries):
        self._snapshots.put_nowait(frozenset(entries))

    async def watch(self, service):
        while True:
            yield await self._snapshots.get()

    def connect(self, fleet, **cluster):
        """Return a client of a `Fleet`'s servers, which does not retry. `cluster` overrides `ClusterOptions`."""
        client = rpcfw.connect(
            self,
            transports=fleet.harness.transports,
            balancer=RoundRobin(),
            retry=None,
            cluster=ClusterOptions(on_event=fleet.events.append, **cluster),
        )
        fleet.harness.clients.append(client)
        return client


class SlowTransport(MemoryTransport):
    """Takes a minute to connect to `mem://slow`."""

    async def connect(self, endpoint, receiver):
        if endpoint.address == "mem://slow":
            await asyncio.sleep(60)
        return await super().connect(endpoint, receiver)
