"""One registry object spreads many registrations and names over several leases."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import pytest

from rpcfw import RpcError, naming
from rpcfw.naming import NamingRegistry, RegistryLimits
from rpcfw.naming.desired_state import SHARD_SIZE
from rpcfw.testing import Host, Simulation, simulate
from rpcfw.testing._registry.places import ORDERS, registration
from tests.naming.places import QUIET, SimulatedPlace


async def count_listed() -> int:
    registry = NamingRegistry("tcp://names1:7400")
    async with contextlib.aclosing(registry.watch(ORDERS)) as snapshots:
        count = len(await anext(snapshots))
    await registry.close()
    return count


async def fill(stack: contextlib.AsyncExitStack, registry: NamingRegistry, count: int) -> None:
    for number in range(count):
        await stack.enter_async_context(registry.register(registration(10_000 + number)))


def test_all_leases_survive_constant_changes_and_a_restart_and_end_with_close() -> None:
    async def scenario(simulation: Simulation) -> None:
        place = SimulatedPlace(simulation)
        await place.ready()
        registry = NamingRegistry("tcp://names1:7400")
        async with contextlib.AsyncExitStack() as stack:
            await fill(stack, registry, 40)
            for _ in range(25):
                async with registry.register(registration(7001)):
                    await asyncio.sleep(1.0)
            assert await count_listed() == 40
            await place.stop_backend()
            await place.start_backend()
            await asyncio.sleep(25.0)
            assert await count_listed() == 40
            await registry.close()
            assert await count_listed() == 0

    simulate(scenario, seed=1)


def test_a_rejected_lease_does_not_affect_the_others() -> None:
    async def serve(host: Host) -> None:
        bounds = RegistryLimits(max_leases=1)
        async with naming.serve("tcp://0.0.0.0:7400", bounds=bounds, limits=QUIET) as server:
            await server.wait_closed()

    async def scenario(simulation: Simulation) -> None:
        simulation.host("names1", serve)
        registry = NamingRegistry("tcp://names1:7400", timeout_s=20.0)
        async with contextlib.AsyncExitStack() as stack:
            await fill(stack, registry, SHARD_SIZE)
            with pytest.raises(RpcError, match="has reached its limit of 1 leases"):
                await stack.enter_async_context(registry.register(registration(7001)))
            await asyncio.sleep(1.0)
            assert (await count_listed(), registry.problem) == (SHARD_SIZE, "")
        await registry.close()

    simulate(scenario, seed=1)


@pytest.mark.slow_cases
@pytest.mark.parametrize("replace", [False, True])
def test_a_name_can_move_to_another_lease_of_its_process(replace: bool) -> None:
    async def scenario(simulation: Simulation) -> None:
        await SimulatedPlace(simulation).ready()
        registry, releasing = NamingRegistry("tcp://names1:7400"), asyncio.Event()

        async def release(stack: contextlib.AsyncExitStack) -> None:
            releasing.set()
            await stack.aclose()

        async def enter(stack: contextlib.AsyncExitStack, block: Any) -> Any:
            await releasing.wait()
            return await stack.enter_async_context(block)

        async with contextlib.AsyncExitStack() as stack, contextlib.AsyncExitStack() as first:
            await first.enter_async_context(registry.bind("primary", registration(7001)))
            await fill(stack, registry, SHARD_SIZE)
            _, _, binding = await asyncio.gather(
                release(first),
                enter(stack, registry.register(registration(7002))),  # may take the free slot
                enter(stack, registry.bind("primary", registration(7003), replace=replace)),
            )
            await asyncio.sleep(15.0)
            (answer,) = await registry.ask(lambda names: names.find("primary"))
            assert answer.bound is not None
            assert ":7003" in answer.bound.registration
            assert not binding.lost
        await registry.close()

    for seed in range(12):  # the order of concurrent requests depends on the seed
        simulate(scenario, seed=seed)
