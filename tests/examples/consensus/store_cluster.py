"""A store's servers on simulated hosts, and clients of them."""

from __future__ import annotations

from examples.consensus.store.client import Store
from examples.consensus.store.server import serving
from rpcfw.testing import Host, SimStorage, Simulation

NAMES = ("n1", "n2", "n3")
SERVERS = [f"tcp://{name}:7000" for name in NAMES]


async def serve(host: Host) -> None:
    address = f"tcp://{host.name}:7000"
    async with serving(address, SERVERS, SimStorage(host.disk), listen="tcp://0.0.0.0:7000") as server:
        await server.wait_closed()


def connect(simulation: Simulation, timeout_s: float = 10.0) -> Store:
    """Return a client of the cluster, starting the cluster if necessary."""
    for name in NAMES:
        if name not in simulation.hosts:
            simulation.host(name, serve)
    return Store.connect(",".join(SERVERS), timeout_s=timeout_s)


async def leader_of(store: Store) -> str:
    """The name of the host that leads."""
    await store.get("any")
    for status in (await store.status()).values():
        if not isinstance(status, Exception) and status.role == "leader":
            return status.address.removeprefix("tcp://").partition(":")[0]
    raise AssertionError("nobody leads")
