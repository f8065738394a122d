"""Messages between the smallest frame limit and a few frames: the path that they take, and the limits that apply."""

import random
from typing import Any
from unittest import mock

import msgpack
import pytest

import rpcfw
from rpcfw import Code, ConnectionLimits, RpcError
from rpcfw._core.budget import LARGE_BYTES
from rpcfw._core.limits import MIN_FRAME_BYTES
from rpcfw._core.speedups import choice
from rpcfw._protocols.native.client.requests import ClientRequests
from rpcfw._protocols.native.server.exchange import ServerExchange
from rpcfw._protocols.native.wire.frames import END, REPLY, frame
from tests.protocols.native.wire.test_large import made

MEDIUM = random.Random(1).randbytes(40_000)


@rpcfw.service
class Blobs:
    async def echo(self, data: bytes) -> bytes:
        return data


async def echo(data: bytes, *, on_server: ConnectionLimits, on_client: ConnectionLimits) -> bytes:
    """Return the reply to a call that follows the method's first one, which always takes the slow path."""
    options = rpcfw.ConnectionOptions(settings=on_client)
    async with (
        rpcfw.serve(Blobs(), limits=rpcfw.Limits(connection=on_server)) as server,
        rpcfw.connect(server.endpoint, options=options) as client,
    ):
        blobs = client.stub(Blobs)
        await blobs.echo(b"")
        return await blobs.echo(data)


@pytest.mark.parametrize("size", [MIN_FRAME_BYTES, 40_000, LARGE_BYTES])
async def test_only_a_message_that_needs_the_memory_budget_leaves_the_compiled_path(size: int) -> None:
    data = random.Random(1).randbytes(size)
    async with rpcfw.serve(Blobs()) as server, rpcfw.connect(server.endpoint) as client:
        blobs = client.stub(Blobs)
        await blobs.echo(b"")
        with spy(ClientRequests, "call_with_checks") as request, spy(ServerExchange, "reply") as reply:
            assert await blobs.echo(data) == data
    uses_python = choice.compiled is None or size >= LARGE_BYTES
    assert (request.called, reply.called) == (uses_python, uses_python)


def spy(cls: type, name: str) -> Any:
    return mock.patch.object(cls, name, autospec=True, side_effect=getattr(cls, name))


async def test_a_message_is_chunked_for_a_peer_with_small_frames() -> None:
    limits = ConnectionLimits(max_frame_bytes=MIN_FRAME_BYTES)
    assert await echo(MEDIUM, on_server=limits, on_client=ConnectionLimits()) == MEDIUM
    assert await echo(MEDIUM, on_server=ConnectionLimits(), on_client=limits) == MEDIUM


async def test_a_request_that_exceeds_the_servers_limit_is_not_sent() -> None:
    limits = ConnectionLimits(max_message_bytes=len(MEDIUM))
    with pytest.raises(RpcError, match="the request is 40,009 bytes") as caught:
        await echo(MEDIUM, on_server=limits, on_client=ConnectionLimits())
    assert (caught.value.code, caught.value.executed) == (Code.RESOURCE_EXHAUSTED, False)


async def test_a_result_that_exceeds_the_clients_limit_is_not_sent() -> None:
    limits = ConnectionLimits(max_message_bytes=len(MEDIUM))
    with pytest.raises(RpcError, match="the result is 40,003 bytes") as caught:
        await echo(MEDIUM, on_server=ConnectionLimits(), on_client=limits)
    assert caught.value.code is Code.RESOURCE_EXHAUSTED


def test_the_compiled_core_reads_a_binary_value_to_its_end_at_once() -> None:
    value = random.Random(1).randbytes(100_000)
    data = frame(REPLY, END, 0, 1, 0, msgpack.packb(value))
    reader = made()
    reader.feed(data[:20_000])
    assert (len(reader.target()) == len(data) - 20_000) == (choice.compiled is not None)
    ((*_, body),) = reader.feed(data[20_000:])
    assert isinstance(body, memoryview)
    assert type(body.obj) is bytes
    assert body.readonly
    assert body.obj == value
