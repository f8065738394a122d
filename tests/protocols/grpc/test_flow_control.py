"""Flow control windows stay below the maximum, and grow for a large request unless it is a stream or is rejected."""

import asyncio

import pytest

from rpcfw import ConnectionLimits
from tests.protocols.grpc.raw import OK, codec_of, framed, scripted
from tests.protocols.grpc.service import Lab, request, served
from tests.support.virtual_time import virtual_time

LIMITS = ConnectionLimits(max_message_bytes=2_000_000)
SENT_BYTES = 100_000


async def begin_request(peer, path, body):
    """Send the first part of a request, and return its stream once the server has reacted."""
    stream = peer.start(path, body[:SENT_BYTES], end=False)
    peer.flush()
    await asyncio.sleep(0.1)
    return stream


@pytest.mark.parametrize("window_bytes", [1, LIMITS.initial_window_bytes, 2**31 - 1])
@virtual_time
async def test_the_rest_of_a_large_request_needs_no_further_round_trip(window_bytes):
    path, body = request("echo", bytes(500_000))
    async with served(connection=ConnectionLimits(window_bytes=window_bytes)) as setup:
        peer = await setup.peer()
        stream = await begin_request(peer, path, body)
        assert peer.engine.stream_remote_window_size(stream) >= len(body) - SENT_BYTES
        peer.engine.send_data(stream, body[SENT_BYTES:], end_stream=True)
        assert (await peer.response(stream)).body == body


@pytest.mark.parametrize(("method", "size"), [("consume", 500_000), ("chat", 500_000), ("echo", 3_000_000)])
@virtual_time
async def test_a_stream_or_an_oversized_request_keeps_its_window(method, size):
    async with served(connection=LIMITS) as setup:
        peer = await setup.peer()
        stream = await begin_request(peer, codec_of(Lab, method).path, framed(bytes(size)))
        assert peer.engine.stream_remote_window_size(stream) <= LIMITS.initial_window_bytes


def assert_nearly_maximal(window):
    """Check that a window is too large for slow streams to fill, and does not overflow in Dubbo for Java."""
    counted_by_dubbo = window + 1  # Dubbo 3.3.0 to 3.3.6 start a connection's window at 65,536
    assert 2**30 < counted_by_dubbo <= 2**31 - 1


@virtual_time
async def test_a_clients_connection_window_is_just_below_the_maximum():
    def respond(peer, stream):
        peer.respond(stream, body=framed(b""), trailers=OK)

    async with scripted(respond) as (client, peers):
        await client.stub(Lab).echo(b"")
        assert_nearly_maximal(peers[0].engine.remote_window_size + len(peers[0].streams[1].body))


@pytest.mark.parametrize("size", [0, 500_000])
@virtual_time
async def test_a_servers_windows_are_just_below_the_maximum(size):
    path, body = request("echo", bytes(size))
    async with served(connection=ConnectionLimits(window_bytes=2**31 - 1)) as setup:
        peer = await setup.peer()
        stream = await begin_request(peer, path, body)
        sent = min(len(body), SENT_BYTES)
        assert_nearly_maximal(peer.engine.remote_window_size + sent)
        assert_nearly_maximal(peer.engine.stream_remote_window_size(stream) + sent)
