"""While a server does not read, the gRPC client frees the requests of calls that time out, and keeps the others."""

import asyncio
import gc
import tracemalloc

import ngh2
import pytest

import rpcfw
from tests.protocols.grpc.raw import OK, RESPONSE, codec_of, framed, scripted, unframed
from tests.protocols.grpc.service import Lab, stream_of
from tests.support.virtual_time import virtual_time

REQUEST_BYTES = 200_000
CALLS = {
    "unary": lambda lab: lab.echo(bytes(REQUEST_BYTES)),
    "large": lambda lab: lab.echo(bytes(3 * REQUEST_BYTES)),
    "one-way": lambda lab: lab.note(bytes(REQUEST_BYTES)),
    "upload": lambda lab: lab.consume(0, stream_of([bytes(REQUEST_BYTES)])),
}


async def freeze(client, peers):
    """Stop the server from reading, and fill the client's write buffer."""
    await client.ready(Lab)
    (peer,) = peers
    peer.engine.set_local_window_size(2**30)
    peer.flush()
    peer.link.pause_reading()
    await time_out(client, CALLS["unary"], 20)
    assert client.channels[0].connections[0].session.write_paused
    return peer


async def time_out(client, call, count):
    lab = rpcfw.with_options(client.stub(Lab), timeout_s=0.1)
    for _ in range(count):
        error, _ = await asyncio.gather(call(lab), asyncio.sleep(0.2), return_exceptions=True)
        assert error.code is rpcfw.Code.DEADLINE_EXCEEDED


def wide_server():
    return scripted(lambda peer, stream: None, {ngh2.Setting.INITIAL_WINDOW_SIZE: 2**20})


@pytest.mark.parametrize("kind", CALLS)
@virtual_time
async def test_calls_that_time_out_free_their_requests(kind, caplog):
    async with wide_server() as (client, peers):
        await freeze(client, peers)
        tracemalloc.start()
        try:
            await time_out(client, CALLS[kind], 50)
            gc.collect()
            held_bytes, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert held_bytes < 10 * REQUEST_BYTES
    assert "one-way" not in caplog.text


@virtual_time
async def test_waiting_calls_arrive_whole_after_the_thaw():
    async with wide_server() as (client, peers):
        peer, lab = await freeze(client, peers), client.stub(Lab)
        calls = lab.note(b"first"), lab.echo(b"second"), lab.consume(1.5, stream_of([b"a", b"b"]))
        calling = asyncio.gather(*calls)
        await asyncio.sleep(1)
        peer.link.resume_reading()
        await asyncio.sleep(1)
        streams = {stream: each for stream, each in peer.streams.items() if each.reset is None}
        note, echo, upload = ([message for _, message in unframed(each.body)] for each in streams.values())
        assert note == [codec_of(Lab, "note").encode_request((b"first",))]
        assert echo == [codec_of(Lab, "echo").encode_request((b"second",))]
        assert upload[1:] == [codec_of(Lab, "consume").encode_item(item) for item in (b"a", b"b")]
        for stream, received in streams.items():
            assert received.ended.is_set()
            peer.respond(stream, RESPONSE, framed(b""), OK)
        await calling
