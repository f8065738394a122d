"""A client that is dropped without being closed warns, and closes its connections after its last call."""

from __future__ import annotations

import asyncio
import gc
from typing import Any

import pytest

import rpcfw
from rpcfw import ClusterOptions
from tests.support.harness import Harness
from tests.support.virtual_time import virtual_time


@rpcfw.service
class Slow:
    """Takes ten seconds."""

    async def wait(self) -> int:
        await asyncio.sleep(10)
        return 7

    async def quick(self) -> int:
        return 7


@pytest.mark.parametrize("cluster", [None, ClusterOptions()], ids=["single", "cluster"])
def test_a_dropped_client_warns_and_closes_its_connections(
    cluster: ClusterOptions | None,
) -> None:
    @virtual_time
    async def scenario() -> None:
        harness = Harness("mem")
        server = await harness.serve(Slow())
        clients = [rpcfw.connect(server.endpoint, transports=harness.transports, cluster=cluster)]
        assert await clients[0].stub(Slow).quick() == 7
        assert server.connections == 1
        with pytest.warns(ResourceWarning, match=r"unclosed <Client of mem://0>: use an `async with` block"):
            clients.clear()
        await asyncio.sleep(5)
        assert server.connections == 0
        await harness.close()

    scenario()


@pytest.mark.parametrize("cluster", [None, ClusterOptions()], ids=["single", "cluster"])
def test_the_last_calls_of_a_dropped_client_still_succeed(cluster: ClusterOptions | None) -> None:
    @virtual_time
    async def scenario() -> None:
        harness = Harness("mem")
        server = await harness.serve(Slow())

        def call() -> Any:
            client = rpcfw.connect(
                server.endpoint, timeout_s=None, transports=harness.transports, cluster=cluster
            )
            return client.stub(Slow).wait()

        with pytest.warns(ResourceWarning):
            calls = [call(), call()]
        assert await asyncio.gather(*calls) == [7, 7]
        await asyncio.sleep(10)
        assert server.connections == 0
        await harness.close()

    scenario()


@virtual_time
@pytest.mark.usefixtures("small_heap")
async def test_dropping_a_closed_or_unused_client_does_not_warn() -> None:
    harness = Harness("mem")
    server = await harness.serve(Slow())
    clients: list[Any] = [rpcfw.connect(server.endpoint, transports=harness.transports) for _ in range(2)]
    await clients[0].stub(Slow).quick()
    await clients[0].close()
    clients.clear()
    gc.collect()
    await harness.close()
