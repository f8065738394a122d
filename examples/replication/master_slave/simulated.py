"""The servers on simulated hosts, for the demonstration and for tests."""

import asyncio
from collections.abc import Sequence

import rpcfw
from examples.replication.master_slave.client import connect
from examples.replication.master_slave.contract import StoreService
from examples.replication.master_slave.failover_service import Arbiter
from examples.replication.master_slave.messages import Receipt
from examples.replication.master_slave.options import Options
from examples.replication.master_slave.replica import Replica
from examples.replication.master_slave.server import serving
from examples.replication.peers import LIMITS
from rpcfw.testing import Host, SimStorage, Simulation

ANY = "tcp://0.0.0.0:7000"
ARBITER = "failover"


def address(name: str) -> str:
    """Return the address of a simulated host."""
    return f"tcp://{name}:7000"


class SimulatedServers:
    """A failover service and one server per entry in `options`.

    Attributes:
        replicas: the most recently started server on each host.
    """

    def __init__(self, simulation: Simulation, options: Sequence[Options]) -> None:
        self.simulation = simulation
        self.names = [f"db{number}" for number in range(1, len(options) + 1)]
        self.replicas: dict[str, Replica] = {}
        self._options = dict(zip(self.names, options, strict=True))
        simulation.host(ARBITER, self._decide)
        for name in self.names:
            simulation.host(name, self._serve)

    @property
    def addresses(self) -> list[str]:
        """The addresses of all servers."""
        return [address(name) for name in self.names]

    def connect(self) -> rpcfw.Client:
        """Create a client for the servers."""
        return connect(self.addresses)

    async def master(self, after: int = 0) -> str:
        """Wait for a master that accepts writes in an epoch later than `after`, and return its host name."""
        while True:
            for name, replica in self.replicas.items():
                if self.simulation.host(name).is_up and replica.epoch > after and replica.is_master:
                    return name
            await asyncio.sleep(0.05)

    async def _decide(self, host: Host) -> None:
        copies = next(iter(self._options.values())).copies
        arbiter = await Arbiter.open(SimStorage(host.disk), self.addresses, copies)
        async with rpcfw.serve(arbiter, listen=ANY, limits=LIMITS) as server:
            await server.wait_closed()

    async def _serve(self, host: Host) -> None:
        storage, options = SimStorage(host.disk), self._options[host.name]
        async with serving(
            address(host.name), self.addresses, address(ARBITER), storage, options, ANY
        ) as replica:
            self.replicas[host.name] = replica
            await asyncio.Event().wait()


async def write(client: rpcfw.Client, key: str, value: str) -> Receipt | None:
    """Write a value. Return the receipt, or None if the write was not acknowledged."""
    try:
        return await client.stub(StoreService).write(key, value)
    except rpcfw.RpcError, rpcfw.ServiceError:
        return None
