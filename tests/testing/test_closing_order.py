"""One seed gives one run, even if a step ends the calls of many connections at once."""

import asyncio

import pytest

import rpcfw
from rpcfw.http import Http
from rpcfw.testing import simulate

COUNT = 8


@rpcfw.service("tests.Slow")
class Slow:
    def __init__(self):
        self.ended = []

    async def wait(self, number: int) -> None:
        try:
            await asyncio.sleep(100)
        finally:
            self.ended.append(number)


async def serve(_):
    async with rpcfw.serve(Slow(), listen="tcp://0.0.0.0:7000") as server:
        await server.wait_closed()


async def close_a_client_with_old_connections(simulation):
    simulation.host("server", serve)
    await asyncio.sleep(1)
    ended = []
    calls = []
    options = rpcfw.ConnectionOptions(max_age_s=0.5)
    async with rpcfw.connect("tcp://server:7000", options=options, timeout_s=60) as client:
        for number in range(COUNT):
            calls.append(asyncio.ensure_future(client.stub(Slow).wait(number)))
            calls[-1].add_done_callback(lambda _, number=number: ended.append(number))
            await asyncio.sleep(1)
    await asyncio.gather(*calls, return_exceptions=True)
    return ended


async def close_a_server_with_http_calls(simulation):
    async def main():
        slow = Slow()
        writers = []
        async with rpcfw.serve(slow, listen="tcp://0.0.0.0:7000", protocols=[Http()]) as server:
            for number in range(COUNT):
                _, writer = await asyncio.open_connection("host", 7000)
                writers.append(writer)
                writer.write(
                    b"POST /tests.Slow/wait HTTP/1.1\r\nHost: host\r\nContent-Type: application/json\r\n"
                    b'Content-Length: 12\r\n\r\n{"number":%d}' % number
                )
            await asyncio.sleep(1)
            await server.close()
        for writer in writers:
            writer.close()
        return slow.ended

    return await simulation.host("host").call(main)


@pytest.mark.parametrize("scenario", [close_a_client_with_old_connections, close_a_server_with_http_calls])
def test_the_seed_determines_the_order_in_which_calls_end(scenario):
    first, *others = (simulate(scenario, seed=1) for _ in range(5))
    assert sorted(first) == [*range(COUNT)]
    assert others == [first] * len(others)
