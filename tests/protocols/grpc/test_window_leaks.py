"""Streams that end early return their part of the connection's window, or the connection is replaced in time."""

import asyncio
from collections.abc import AsyncIterator

import ngh2
import pytest

import rpcfw
from rpcfw._protocols.grpc.http2 import link
from tests.protocols.grpc.raw import OK, codec_of, framed, scripted
from tests.protocols.grpc.service import listed, served, stream_of
from tests.support.virtual_time import virtual_time

WINDOW = 300_000
FRAME = bytes(16_000)


@pytest.fixture(autouse=True)
def small_window(monkeypatch):
    share = link._LEAKED_WINDOW / link._MAX_WINDOW
    monkeypatch.setattr(link, "_MAX_WINDOW", WINDOW)
    monkeypatch.setattr(link, "_LEAKED_WINDOW", share * WINDOW)


def send_slow_frame(peer, stream):
    """Send a DATA frame whose last byte arrives five seconds late."""
    peer.engine.send_data(stream, FRAME)
    data = peer.engine.data_to_send()
    peer.link.write(data[:-1])
    asyncio.get_running_loop().call_later(5, peer.link.write, data[-1:])


@rpcfw.service("t.Files")
class Files:
    async def read(self) -> AsyncIterator[bytes]:
        yield b""

    async def get(self) -> bytes:
        return b""


def serve_files(peer, stream):
    if peer.streams[stream].headers[":path"].endswith("Get"):
        peer.respond(stream, body=framed(codec_of(Files, "get").encode_result(FRAME)), trailers=OK)
    else:
        peer.respond(stream, body=framed(codec_of(Files, "read").encode_result(b"first")), end=False)
        send_slow_frame(peer, stream)


async def close_early(files):
    async with asyncio.timeout(1), rpcfw.aclosing(files.read()) as chunks:
        assert await anext(chunks) == b"first"
    await asyncio.sleep(6)


@pytest.mark.parametrize("downloads", [11, 60], ids=["then ordinary calls use the rest", "many"])
@virtual_time
async def test_a_client_survives_downloads_that_it_closes_early(downloads):
    async with scripted(serve_files) as (client, peers):
        files = client.stub(Files)
        for _ in range(downloads):
            await close_early(files)
        for _ in range(40):
            assert await files.get() == FRAME
        await asyncio.sleep(10)
        assert len(peers) > 1
        assert [peer.lost.is_set() for peer in peers] == [*[True] * (len(peers) - 1), False]


@virtual_time
async def test_streams_that_have_arrived_and_are_never_read_return_their_window():
    body = framed(codec_of(Files, "read").encode_result(FRAME))

    def script(peer, stream):
        peer.respond(stream, body=body, trailers=OK)

    def dropping(handler):
        async def handle(call):
            result = await handler(call)
            if call.method.name == "get":
                return result
            await asyncio.sleep(0.1)  # the whole stream arrives
            return stream_of([])

        return handle

    async with scripted(script, middleware=[dropping]) as (client, peers):
        files = client.stub(Files)
        for _ in range(3 * WINDOW // len(FRAME)):
            assert await listed(files.read()) == []
        assert await files.get() == FRAME
        assert len(peers) == 1


@virtual_time
async def test_a_connection_that_has_leaked_little_is_kept():
    async with scripted(serve_files) as (client, peers):
        files = client.stub(Files)
        await close_early(files)
        for _ in range(100):
            await files.get()
        assert len(peers) == 1


@virtual_time
async def test_a_server_asks_its_client_to_reconnect_after_uploads_that_it_resets():
    async with served() as setup:
        peer = await setup.peer()
        await asyncio.sleep(1)
        while not peer.seen(ngh2.GoAwayReceived):
            assert peer.engine.remote_window_size >= len(FRAME)
            stream = peer.start("/t.Lab/Missing", end=False)
            peer.flush()
            await asyncio.sleep(0.1)
            send_slow_frame(peer, stream)
            await asyncio.sleep(6)
        assert len(peer.streams) > 10
