"""A connection whose references have used up their stream IDs is replaced."""

import asyncio

import pytest

import rpcfw
from rpcfw._protocols.native.wire.frames import MAX_STREAM_ID
from rpcfw.transport import default_transports
from tests.support.virtual_time import virtual_time


@rpcfw.service
class Sensor(rpcfw.Remote):
    async def read(self) -> int:
        return 7


@rpcfw.service
class Lab:
    async def sensor(self) -> rpcfw.Ref[Sensor]:
        return Sensor()


@virtual_time
async def test_the_old_proxy_is_lost_and_a_new_one_works():
    transports = default_transports()
    async with (
        rpcfw.serve(Lab(), listen="mem://lab", transports=transports),
        rpcfw.connect("mem://lab", transports=transports) as client,
    ):
        sensor = await client.stub(Lab).sensor()
        await sensor.read()
        (tunnel,) = client.channels[0].connections[0].session.references._callers
        tunnel.next_stream = MAX_STREAM_ID
        await asyncio.gather(sensor.read(), return_exceptions=True)
        await asyncio.sleep(1)
        with pytest.raises(rpcfw.ReferenceLost, match="maximum number of calls"):
            await sensor.read()
        sensor = await client.stub(Lab).sensor()
        assert await sensor.read() == 7
