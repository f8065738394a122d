"""Active-active replication under faults. `make sim-replication` runs many seeds.

After the faults, the servers must converge within seconds, and each counter must include every confirmed update.
"""

from __future__ import annotations

import asyncio

import rpcfw
from examples.replication.active_active.contract import SharedService
from examples.replication.active_active.simulated import SimulatedNodes
from rpcfw.testing import Simulation, random_schedule

NAMES = ("east", "north", "west")
KEYS = ("tea", "milk")
KINDS = ("crash", "pause", "partition", "one_way", "slow", "lossy")
FAULTS_S = 8.0
CONVERGED_S = 10.0


async def scenario(simulation: Simulation) -> None:
    """Run one seed."""
    servers = SimulatedNodes(simulation, NAMES)
    confirmed, unknown = dict.fromkeys(KEYS, 0), dict.fromkeys(KEYS, 0)
    for name in NAMES:
        simulation.host(name).drift(simulation.rng.uniform(0.9, 1.1))
    nemesis = simulation.inject(random_schedule(simulation.rng, NAMES, FAULTS_S, kinds=KINDS, mean_gap_s=1.5))

    async def use(name: str) -> None:
        async with servers.connect(name) as client:
            store = client.stub(SharedService)
            while not nemesis.done():
                await asyncio.sleep(simulation.rng.expovariate(4.0))
                key = simulation.rng.choice(KEYS)
                try:
                    if simulation.rng.random() < 0.3:
                        await store.write(key, f"{name} {simulation.elapsed_s}")
                        continue
                    await store.add(key)
                    confirmed[key] += 1
                except rpcfw.RpcError as error:
                    unknown[key] += error.executed is not False

    async with asyncio.TaskGroup() as tasks:
        for name in NAMES:
            tasks.create_task(use(name))
    async with asyncio.timeout(CONVERGED_S):
        await servers.converged()
    for key in KEYS:
        total = servers.nodes["east"].data.total(key)
        assert confirmed[key] <= total <= confirmed[key] + unknown[key], (
            f"{key}: {total} were counted; {confirmed[key]} were confirmed, and of {unknown[key]} nobody knows"
        )
