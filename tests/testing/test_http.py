"""HTTP on the simulated network."""

import asyncio
import gzip

import rpcfw
from rpcfw.http import Http
from rpcfw.testing import simulate
from rpcfw.testing._network.conditions import Conditions, Latency
from tests.protocols.http.raw import Connection, request
from tests.protocols.http.service import Service
from tests.support.one_tenant import one_tenant_cache

KEY = {"idempotency-key": "a"}


async def serve(host):
    async with rpcfw.serve(
        Service(), listen="tcp://0.0.0.0:7000", middleware=[one_tenant_cache()], protocols=[Http()]
    ) as server:
        await server.wait_closed()


async def retry_after_a_partition(simulation):
    simulation.network.default = Conditions(Latency(0.01, 0.5), loss=0.02, segment_bytes=1_000)
    simulation.host("shop", serve)
    await asyncio.sleep(1)
    first = await Connection.open("tcp://shop:7000")
    large = await first.ask("/T/large", {"size": 300_000}, {"accept-encoding": "gzip"})
    assert len(gzip.decompress(large.body)) == 300_002
    assert (await first.ask("/T/upload", bytes(300_000))).json() == 300_000
    simulation.partition("shop", "test", one_way=True)
    first.write(request("/T/add", b"", KEY))
    lost = asyncio.ensure_future(first.response())
    assert not (await asyncio.wait([lost], timeout=5))[0]
    lost.cancel()
    first.close()
    simulation.heal()
    second = await Connection.open("tcp://shop:7000")
    responses = [await second.ask("/T/add", b"", headers) for headers in (KEY, {})]
    assert [response.json() for response in responses] == [1, 2]
    assert "date" not in responses[0].headers
    second.close()
    return responses, asyncio.get_running_loop().time()


def test_http_survives_a_partition_and_repeats_exactly_for_one_seed():
    first, again, other = (simulate(retry_after_a_partition, seed=seed) for seed in (1, 1, 2))
    assert first == again != other
