"""The benchmark for simulation speed: five Raft members and 1,000 operations from five clients.

`python -m tests.sim.replicated` plays one seed several times, and prints the least processor time that it took.
"""

from __future__ import annotations

import asyncio
import sys
import time

from rpcfw.testing import Simulation
from tests.raft.members import Cluster, WordService

CLIENTS, ROUNDS = 5, 100


async def scenario(simulation: Simulation) -> list[list[str]]:
    """Let each client write and read in turn, and return the last read of each."""
    cluster = Cluster(simulation, "n1 n2 n3 n4 n5")

    async def use(name: str) -> list[str]:
        seen = []
        async with cluster.client() as client:
            words = client.stub(WordService)
            for number in range(ROUNDS):
                await words.add(f"{name}-{number}")
                seen = await words.all()
        return seen

    names = [f"c{number}" for number in range(CLIENTS)]
    return await asyncio.gather(*(simulation.host(name).call(lambda name=name: use(name)) for name in names))


def main(runs: int = 5) -> None:
    """Play one seed several times."""
    taken_s = []
    for _ in range(runs):
        simulation = Simulation(1)
        began = time.process_time()
        simulation.run(scenario)
        taken_s.append(time.process_time() - began)
    turns, events = simulation.loop.turns, simulation.trace.recorded
    print(f"{min(taken_s):.2f} s of processor time, {turns:,} turns, {events:,} events")
    print(f"digest {simulation.trace.digest()}")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
