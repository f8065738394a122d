"""The servers on simulated hosts, for the demonstration and for tests."""

import asyncio
from collections.abc import Sequence

import rpcfw
from examples.replication.active_active.node import Node
from examples.replication.active_active.server import serving
from examples.replication.peers import connect
from rpcfw.testing import Host, SimStorage, Simulation


class SimulatedNodes:
    """The named servers, each on a simulated host of the same name.

    Attributes:
        nodes: the most recently started instance of each server.
    """

    def __init__(self, simulation: Simulation, names: Sequence[str]) -> None:
        self.nodes: dict[str, Node] = {}
        self._servers = {name: f"tcp://{name}:7000" for name in names}
        for name in names:
            simulation.host(name, self._serve)

    def connect(self, name: str) -> rpcfw.Client:
        """Create a client for one server."""
        return connect(self._servers[name])

    async def converged(self) -> None:
        """Wait until all servers have the same data."""
        while len(self.nodes) < len(self._servers) or not self._are_alike():  # noqa: ASYNC110  # no event for this
            await asyncio.sleep(0.1)

    def _are_alike(self) -> bool:
        first, *others = self.nodes.values()
        return all(first.data.has_same(node.data) for node in others)

    async def _serve(self, host: Host) -> None:
        time_of_day = asyncio.get_running_loop().time
        storage = SimStorage(host.disk)
        async with serving(host.name, self._servers, storage, time_of_day, "tcp://0.0.0.0:7000") as node:
            self.nodes[host.name] = node
            await asyncio.Event().wait()
