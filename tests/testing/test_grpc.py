"""The gRPC server and client on the simulated network."""

import asyncio

import rpcfw
from rpcfw.grpc import Grpc
from rpcfw.testing import simulate
from rpcfw.testing._network.conditions import Conditions, Latency
from tests.protocols.grpc.service import Lab, error_of, listed, stream_of


async def serve(host):
    async with rpcfw.serve(Lab(host.name), listen="tcp://0.0.0.0:7000", protocols=[Grpc()]) as server:
        await server.wait_closed()


async def fail_over_in_a_partition(simulation):
    simulation.network.default = Conditions(Latency(0.005, 0.02), loss=0.01, segment_bytes=1_000)
    for name in "ab":
        simulation.host(name, serve)
    await asyncio.sleep(1)
    async with rpcfw.connect("grpc://a:7000", "grpc://b:7000", timeout_s=60) as client:
        await client.ready(Lab, 2)
        stub, chunks = client.stub(Lab), [bytes(100_000)] * 4
        assert await listed(stub.chat(stream_of(chunks))) == chunks
        async with rpcfw.connect("grpc://a:7000", timeout_s=60) as direct:
            await direct.stub(Lab).who()
            simulation.partition("a", "test")
            error = await error_of(direct.stub(Lab).who())
        assert (error.code, error.executed) == (rpcfw.Code.UNAVAILABLE, None)
        await asyncio.gather(*(stub.who() for _ in range(20)), return_exceptions=True)
        assert {await stub.who() for _ in range(20)} == {"b"}
        simulation.heal()
        await asyncio.sleep(30)
        names = await asyncio.gather(*(stub.who() for _ in range(40)))
        assert set(names) == {"a", "b"}
    return names, asyncio.get_running_loop().time()


def test_grpc_survives_a_partition_and_repeats_exactly_for_one_seed():
    first, again, other = (simulate(fail_over_in_a_partition, seed=seed) for seed in (1, 1, 2))
    assert first == again != other
