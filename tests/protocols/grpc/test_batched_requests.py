"""The client writes a burst of requests in parts, so that the server need not wait for all of it."""

import asyncio

from tests.protocols.grpc.service import served
from tests.support.virtual_time import virtual_time


@virtual_time
async def test_a_large_burst_is_written_before_it_ends():
    async def echo(number):
        unwritten.append((session.last_stream - session.last_written_stream) // 2)
        return await stub.echo(b"%d" % number)

    unwritten = []
    async with served() as setup:
        stub = setup.connect()
        await stub.echo()
        session = stub._client.channels[0].sole.session
        replies = await asyncio.gather(*map(echo, range(80)))
    assert replies == [b"%d" % number for number in range(80)]
    assert unwritten == [number % 32 for number in range(80)]
