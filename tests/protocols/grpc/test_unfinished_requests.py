"""Small HTTP/2 requests count toward the memory budget until they are complete."""

import asyncio

import pytest

from rpcfw.grpc import Grpc
from rpcfw.http import Http
from tests.protocols.grpc.raw import GRPC, framed
from tests.protocols.grpc.service import request, served
from tests.support.virtual_time import virtual_time

JSON = {"content-type": "application/json"}
PATH, BODY = request("echo", bytes(30_000))
REQUESTS = {
    "gRPC": (PATH, GRPC),
    "gRPC-Web": (PATH, {"content-type": "application/grpc-web"}),
    "Connect": (PATH, {"content-type": "application/proto"}),
    "client stream": (request("consume", 0.0, None)[0], GRPC),
    "HTTP": ("/t.Lab/echo", JSON),
}


async def stall(setup, count, path=PATH, headers=GRPC):
    """Open a connection with `count` requests that lack their last byte."""
    peer = await setup.peer()
    for _ in range(count):
        peer.start(path, BODY[:-1], headers, end=False)
        peer.flush()
        await asyncio.sleep(0.01)
    return peer


@pytest.mark.parametrize("name", REQUESTS)
@virtual_time
async def test_unfinished_requests_beyond_the_budget_are_rejected(name):
    async with served(protocols=[Grpc(), Http()], max_memory_bytes=100_000) as setup:
        peer = await stall(setup, 10, *REQUESTS[name])
        assert [each.ended.is_set() for each in peer.streams.values()] == [False] * 3 + [True] * 7
        assert setup.server._dispatcher.refused == 7
        peer.close()
        await asyncio.sleep(1)


@virtual_time
async def test_a_full_budget_admits_tiny_requests_and_the_small_requests_of_other_connections():
    async with served(max_memory_bytes=3 * len(BODY)) as setup:
        for peer, path, body in [
            (await stall(setup, 3), "/grpc.health.v1.Health/Check", framed(b"")),
            (await setup.peer(), PATH, BODY),
        ]:
            stream = peer.start(path, body, end=False)
            peer.flush()
            await asyncio.sleep(0.1)
            peer.engine.send_data(stream, b"", end_stream=True)
            assert (await peer.response(stream)).code == "OK"


@virtual_time
async def test_a_small_request_stops_counting_when_it_is_complete():
    async with served(max_memory_bytes=100_000) as setup:
        peer = await stall(setup, 1)
        assert setup.server._resources.budget.used == len(BODY) - 1
        peer.engine.send_data(1, BODY[-1:], end_stream=True)
        assert (await peer.response(1)).code == "OK"
        assert setup.server._resources.budget.used == 0
        assert await setup.connect().echo(bytes(90_000)) == bytes(90_000)  # it is not counted twice
