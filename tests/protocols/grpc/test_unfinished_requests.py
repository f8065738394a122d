"""Large headers and small unfinished bodies of HTTP/2 requests count toward the memory budget."""

import asyncio
import tracemalloc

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


HEADERS = {
    "many": {f"k{number}": "ab" for number in range(150)},
    "large": {"k": "a" * 15_000},
    "large enough to cache": {f"k{number}": "a" * 1800 for number in range(8)},
}


@pytest.mark.parametrize("kind", HEADERS)
@virtual_time
async def test_headers_count_toward_the_budget_until_their_stream_closes(kind):
    async with served(max_memory_bytes=140_000) as setup:
        budget, peer = setup.server._resources.budget, await setup.peer()
        streams = [peer.start(PATH, b"", {**GRPC, **HEADERS[kind]}, end=False) for _ in range(10)]
        assert (await peer.response(streams[-1])).code == "RESOURCE_EXHAUSTED"
        assert [each.ended.is_set() for each in peer.streams.values()] == [False] * 3 + [True] * 7
        (connection,) = setup.server._host.connections._open
        assert max(len(connection.streams[stream].raw_headers) for stream in streams[3:]) == 3
        for stream in streams[:3]:
            peer.engine.send_data(stream, request("echo", b"a")[1], end_stream=True)
            assert (await peer.response(stream)).code == "OK"
        await asyncio.sleep(0.1)
        assert budget.used == 0


@pytest.mark.parametrize(("connections", "requests"), [(1, 100), (100, 2)])
@virtual_time
async def test_headers_leave_half_of_the_budget_to_messages(connections, requests):
    async with served(max_memory_bytes=1_000_000) as setup:
        budget, peers = setup.server._resources.budget, [await setup.peer() for _ in range(connections)]
        for peer in peers:
            for _ in range(requests):
                peer.start(PATH, b"", {**GRPC, **HEADERS["large"]}, end=False)
            peer.flush()
        await asyncio.sleep(0.1)
        assert 450_000 < budget.used <= 500_000
        stub = setup.connect()
        assert await stub.echo(bytes(200_000)) == bytes(200_000)
        assert await stub.with_options(metadata=HEADERS["large"]).echo(b"a") == b"a"
        for peer in peers:
            peer.close()
        await asyncio.sleep(1)
        assert budget.used == setup.server._dispatcher.header_memory.used == 0


@virtual_time
async def test_only_the_headers_of_the_same_request_count():
    async with served() as setup:
        budget, peer, used = setup.server._resources.budget, await setup.peer(), []
        for _ in range(2):  # these use up the connection's own 64 KiB
            peer.start(PATH, b"", {**GRPC, **HEADERS["large"]}, end=False)
        peer.flush()
        await asyncio.sleep(0.1)
        for size in (100, 2000, 100, 2000):
            before = budget.used
            peer.start(PATH, b"", {**GRPC, "a": "a" * size, "b": "b" * size}, end=False)
            peer.flush()
            await asyncio.sleep(0.1)
            used.append(budget.used - before)
        assert used[0] == used[2] == 0
        assert used[1] == used[3] > 4000
        peer.close()
        await asyncio.sleep(1)


@virtual_time
async def test_compressed_headers_are_handled_before_many_of_them_are_expanded():
    async with served() as setup:
        peer = await setup.peer()
        await asyncio.sleep(0.1)
        repeated = [*GRPC.items(), *[("k", "a" * 2000)] * 250]  # each copy takes one byte
        streams = [peer.start(PATH, b"", repeated, end=False) for _ in range(200)]
        data = peer.engine.data_to_send()
        tracemalloc.start()
        try:
            peer.link.write(data)
            await peer.response(streams[-1])
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert len(data) < 65_536
        assert peak_bytes < 50_000_000
