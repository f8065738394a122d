"""The fixtures, the mark and the options, in tests without any other plugin. The last test fails on purpose."""

import asyncio
import random

import pytest
import store
from store import Store

import rpcfw
from rpcfw.testing import Disk, Simulation

seen: list[int] = []


async def test_a_store_keeps_a_value_for_an_hour(rpcfw_memory, virtual_clock):
    async with rpcfw_memory(Store(Disk(random.Random(1)))) as client:
        await client.stub(Store).write("tea", b"3")
        await asyncio.sleep(3600.0)
        assert await client.stub(Store).read("tea") == b"3"
    assert virtual_clock.elapsed_s >= 3600


def test_a_plain_test_runs_the_clock_itself(virtual_clock):
    async def wait() -> str:
        await asyncio.sleep(3600.0)
        return "done"

    assert virtual_clock.run(wait) == "done"


@pytest.mark.seeds(3, first=5)
async def test_a_crash_loses_nothing_that_was_written(simulation: Simulation):
    seen.append(simulation.seed)
    host = simulation.host("store", store.serve)
    async with rpcfw.connect("tcp://store:7000") as client:
        await client.stub(Store).write("tea", b"3")
        host.crash()
        await asyncio.sleep(1.0)
        host.restart()
        assert await client.stub(Store).read("tea") == b"3"


def test_each_seed_was_played():
    assert seen == [5, 6, 7]


@pytest.mark.seeds(count=2)
def test_a_plain_test_runs_each_simulation_itself(simulation):
    simulation.run(store_and_read)


def test_a_plain_test_is_given_one_simulation(simulation):
    assert simulation.seed == 0
    simulation.run(store_and_read)


async def store_and_read(simulation: Simulation) -> None:
    simulation.host("store", store.serve)
    async with rpcfw.connect("tcp://store:7000") as client:
        await client.stub(Store).write("tea", b"3")


async def test_registries_share_a_store(rpcfw_registry, simulation):
    async def shop(host):
        server = rpcfw.serve(Store(host.disk), listen=f"tcp://{host.name}:7000")
        async with server, rpcfw.register(server, rpcfw_registry()):
            await server.wait_closed()

    simulation.host("store", shop)
    async with rpcfw.connect(rpcfw_registry()) as client:
        await client.ready(Store)
        rpcfw_registry.store.stop()
        await client.stub(Store).write("tea", b"3")
        rpcfw_registry.store.start()


@pytest.mark.seeds(2)
async def test_a_seed_that_fails(simulation):
    assert simulation.seed != 1
