"""Shards on simulated hosts, for the demonstration and for tests."""

from collections.abc import Sequence

from examples.consensus.store.server import serving
from examples.replication.shards.client import ShardedStore
from rpcfw.testing import Host, SimStorage, Simulation

SERVERS = 3


class SimulatedShards:
    """The named shards on simulated hosts. Shard "a" runs on the hosts a1, a2 and a3."""

    def __init__(self, simulation: Simulation, names: Sequence[str]) -> None:
        self._groups = {name: [f"{name}{number}" for number in range(1, SERVERS + 1)] for name in names}
        for hosts in self._groups.values():
            for host in hosts:
                simulation.host(host, self._serve)

    def connect(self, timeout_s: float = 10.0) -> ShardedStore:
        """Create a client for the shards."""
        return ShardedStore(
            {name: ",".join(self._addresses(name)) for name in self._groups}, timeout_s=timeout_s
        )

    def _addresses(self, name: str) -> list[str]:
        return [f"tcp://{host}:7000" for host in self._groups[name]]

    async def _serve(self, host: Host) -> None:
        (name,) = (name for name, hosts in self._groups.items() if host.name in hosts)
        address, storage = f"tcp://{host.name}:7000", SimStorage(host.disk)
        async with serving(address, self._addresses(name), storage, listen="tcp://0.0.0.0:7000") as server:
            await server.wait_closed()
