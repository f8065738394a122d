"""A server joins the store while an operator changes its members."""

from __future__ import annotations

import asyncio

import pytest

from examples.consensus.store import Store
from examples.consensus.store.server import join, serving
from rpcfw.testing import Host, SimStorage, Simulation, simulate
from tests.examples.consensus.store_cluster import SERVERS, connect, leader_of

NEW = "tcp://n4:7000"


async def serve_new(host: Host) -> None:
    async with serving(NEW, [], SimStorage(host.disk), listen="tcp://0.0.0.0:7000") as server:
        await server.wait_closed()


async def members(servers: list[str]) -> list[str]:
    """Return the voters that the leader knows."""
    async with Store.connect(",".join(servers)) as store:
        leader = await leader_of(store)
        status = (await store.status())[f"tcp://{leader}:7000"]
    assert not isinstance(status, Exception)
    return status.voters


@pytest.mark.parametrize("removed", SERVERS)
def test_a_joining_server_does_not_undo_a_concurrent_removal(removed: str) -> None:
    wanted = sorted({*SERVERS, NEW} - {removed})

    async def scenario(simulation: Simulation) -> None:
        async with connect(simulation) as store:
            await store.put("a", b"1")
            simulation.host("n4", serve_new)
            async with asyncio.timeout(10):
                await asyncio.gather(join(NEW, [*SERVERS, NEW]), store.change_servers(wanted))
        assert await members(wanted) == wanted

    simulate(scenario)
