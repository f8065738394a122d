"""The flow control window grows for a large request, unless the request is a stream or is rejected."""

import asyncio

import pytest

from rpcfw import ConnectionLimits
from tests.protocols.grpc.raw import codec_of, framed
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


@pytest.mark.parametrize("window_bytes", [1, LIMITS.window_bytes, 2**31 - 1])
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
        assert peer.engine.stream_remote_window_size(stream) <= LIMITS.window_bytes
