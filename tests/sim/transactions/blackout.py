"""Orders in three-phase commit whose coordinator dies in the middle, and whose participants crash or hang meanwhile.

In `shop` few transactions are in doubt for long. Here all are::

    rpcfw sim run tests/sim/transactions/blackout.py:scenario --seeds 100
"""

from __future__ import annotations

import asyncio
import random

import rpcfw
from examples.transactions.shop import three_phase
from examples.transactions.shop.customers import buy, identifies
from rpcfw.testing import Simulation
from tests.sim.transactions.shop import URLS, World

ORDERS = 4


async def _fail(simulation: Simulation, name: str, rng: random.Random, after_s: float) -> None:
    await asyncio.sleep(after_s)
    if name != "coordinator" and rng.random() < 0.3:
        simulation.pause(name)
        await asyncio.sleep(rng.expovariate(0.3))
        simulation.resume(name)
        return
    await simulation.crash(name)
    await asyncio.sleep(rng.expovariate(0.1 if name == "coordinator" else 0.3))
    await simulation.restart(name)


async def scenario(simulation: Simulation) -> None:
    """Check that all participants reach the outcome reported to the customers."""
    world, rng = World(simulation), simulation.rng
    async with rpcfw.connect(URLS["orders"], middleware=[identifies(three_phase)], timeout_s=10.0) as client:
        for _ in range(ORDERS):
            async with asyncio.TaskGroup() as group:
                group.create_task(buy(client.stub(three_phase.Orders), rng, world.told))
                group.create_task(_fail(simulation, "coordinator", rng, rng.uniform(0.005, 0.02)))
                for name in ("accounts", "orders", "stock"):
                    if rng.random() < 0.4:
                        group.create_task(
                            _fail(simulation, name, rng, rng.choice([0.02, 5.0]) * rng.random())
                        )
    await world.settle()
    world.check()
