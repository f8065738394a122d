"""Compression of large native messages: negotiation, round trips, limits and invalid frames."""

from __future__ import annotations

import asyncio
import contextlib
import random
import struct
import tracemalloc
import zlib
from collections.abc import AsyncIterator

import msgpack
import pytest

import rpcfw
from rpcfw import Code, ConnectionLimits, ConnectionOptions, Limits, RpcError
from rpcfw._core.limits import MAX_SIZE
from rpcfw._protocols.native import frame_writer
from rpcfw._protocols.native.wire import reader
from rpcfw._protocols.native.wire.frames import COMPRESSED, HEADER_BYTES, HELLO, frame
from rpcfw._protocols.native.wire.handshake import Hello
from rpcfw.auth import BearerToken
from tests.support.harness import Harness, until
from tests.support.raw_peer import RawPeer

KIB, MIB = 1024, 1024 * 1024
NOISE = random.Random(1).randbytes(2 * MIB)


def text(size):
    return b"".join(b"line %07d\n" % number for number in range(size // 13 + 1))[:size]


TEXT = text(2 * MIB)


@rpcfw.service
class Blobs:
    def __init__(self):
        self.kept = []

    async def echo(self, data: bytes) -> bytes:
        rpcfw.set_reply_metadata(rpcfw.current_call().metadata)
        return data

    async def repeat(self, data: bytes, times: int) -> bytes:
        return data * times

    async def relay(self, items: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        async for item in items:
            yield item

    async def fail(self, message: str) -> None:
        raise RpcError(Code.ABORTED, message)

    @rpcfw.method(oneway=True)
    async def keep(self, data: bytes) -> None:
        self.kept.append(data)


@pytest.fixture
async def harness():
    harness = Harness("tcp")
    yield harness
    await harness.close()


@pytest.fixture
def chunks(monkeypatch):
    """Record each chunk that is passed to the compressor, with the resulting frame body."""
    seen, compress = [], frame_writer.compress_chunk

    def record(chunk):
        seen.append((chunk, compress(chunk)))
        return seen[-1][1]

    monkeypatch.setattr(frame_writer, "compress_chunk", record)
    return seen


async def connect(harness, service=None, *, server=True, client=True, sizes=None, **limits):
    sizes = sizes or ConnectionLimits()
    limits = Limits(compression=server, connection=sizes, block_threshold_s=None, **limits)
    served = await harness.serve(service or Blobs(), limits=limits)
    return harness.connect(
        served, middleware=[], options=ConnectionOptions(compression=client, settings=sizes)
    )


def saved(chunks):
    return sum(len(chunk) - len(body) for chunk, body in chunks if body)


@pytest.mark.parametrize("server", [False, True])
@pytest.mark.parametrize("client", [False, True])
async def test_messages_are_compressed_only_if_both_sides_enable_it(harness, chunks, server, client):
    stub = (await connect(harness, server=server, client=client)).stub(Blobs)
    assert await stub.echo(TEXT[:MIB]) == TEXT[:MIB]
    assert saved(chunks) > 1.5 * MIB if server and client else not chunks


@pytest.mark.parametrize("kind", [Limits, ConnectionOptions])
def test_the_option_is_a_bool_that_is_off_by_default(kind):
    assert kind().compression is False
    with pytest.raises(TypeError, match=r"compression='gzip'.*use True or False"):
        kind(compression="gzip")


@pytest.mark.parametrize(
    ("entry", "offered"), [(["zstd", "zlib"], True), (["zstd"], False), ("zlib", False), (7, False)]
)
def test_unknown_algorithms_are_ignored(entry, offered):
    fields = msgpack.unpackb(Hello(ConnectionLimits()).pack()[HEADER_BYTES:])
    assert "compression" not in fields
    assert Hello.unpack(msgpack.packb({**fields, "compression": entry})).compression is offered


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "sizes",
    [
        ConnectionLimits(),
        ConnectionLimits(max_frame_bytes=16 * KIB, max_assemblies=1),
        ConnectionLimits(max_frame_bytes=MAX_SIZE, max_message_bytes=MAX_SIZE),  # grpc/grpc-go#6119
    ],
)
async def test_concurrent_messages_of_all_sizes_arrive_intact(harness, sizes):
    # faye/permessage-deflate-node#4, grpc/grpc-swift#2245, warmcat/libwebsockets#1192
    stub = (await connect(harness, sizes=sizes)).stub(Blobs)
    lengths = [0, 1, *range(64 * KIB - 12, 64 * KIB + 2), 65 * KIB - 5, 128 * KIB - 5, 256 * KIB + 1]
    messages = [source[:length] for length in lengths for source in (TEXT, NOISE)]
    messages += [NOISE[: 100 * KIB] + TEXT, TEXT[: 100 * KIB] + NOISE]
    assert await asyncio.gather(*map(stub.echo, messages)) == messages


async def test_incompressible_data_at_the_size_limit_is_sent_as_it_is(harness, chunks):
    # faye/faye-websocket-node#39, Eugeny/russh#757, BonsaiDen/cobalt-rs#2
    sizes = ConnectionLimits(max_message_bytes=len(NOISE) + 13)  # the size of the encoded arguments
    assert await (await connect(harness, sizes=sizes)).stub(Blobs).echo(NOISE) == NOISE
    assert [body for _, body in chunks] == [None] * 4  # one attempt per MiB in each direction


async def test_compression_resumes_after_incompressible_data(harness, chunks):
    message = NOISE[: 100 * KIB] + TEXT
    assert await (await connect(harness)).stub(Blobs).echo(message) == message
    assert saved(chunks) > MIB


async def test_a_stream_of_compressed_and_uncompressed_items_keeps_its_order(harness, chunks):
    # websockets/ws#983
    items = [TEXT[: 300 * KIB], b"a", TEXT[: 70 * KIB], NOISE[: 70 * KIB], b"", TEXT[: 20 * KIB]] * 4

    async def source():
        for item in items:
            yield item

    stub = (await connect(harness)).stub(Blobs)
    assert [item async for item in stub.relay(source())] == items
    assert saved(chunks) > 2 * MIB


async def test_one_way_calls_arrive_in_order_even_if_the_client_closes(harness):
    service, messages = Blobs(), [TEXT[: 100 * KIB], b"small", TEXT[: 70 * KIB]]
    client = await connect(harness, service)
    for message in messages:
        await client.stub(Blobs).keep(message)
    await client.close()
    await until(lambda: len(service.kept) == len(messages))
    assert service.kept == messages


async def test_metadata_and_errors_are_not_compressed(harness, chunks):
    server = await harness.serve(Blobs(), limits=Limits(compression=True, block_threshold_s=None))
    options = ConnectionOptions(compression=True)
    stub = harness.connect(server, middleware=[BearerToken("secret")], options=options).stub(Blobs)
    assert await stub.echo(TEXT[: 100 * KIB]) == TEXT[: 100 * KIB]
    assert saved(chunks) > 100 * KIB
    assert not any(b"secret" in chunk for chunk, _ in chunks)
    chunks.clear()
    with pytest.raises(RpcError, match="x" * 100):
        await stub.fail("x" * 100 * KIB)
    assert sum(len(chunk) for chunk, _ in chunks) < 101 * KIB  # only the request


async def test_the_loop_keeps_running_while_messages_are_compressed(harness, chunks):
    # scylladb/seastar#2002
    stub = (await connect(harness)).stub(Blobs)
    calls = asyncio.gather(stub.echo(bytes(4 * MIB)), *(stub.echo(bytes(100 * KIB)) for _ in range(20)))
    per_turn = []
    while not calls.done():
        await asyncio.sleep(0)
        per_turn.append(sum(len(chunk) for chunk, _ in chunks))
        chunks.clear()
    await calls
    assert 0 < max(per_turn) <= 2 * 256 * KIB  # client and server share this loop


async def test_cancelling_a_partly_sent_message_leaves_the_connection_usable(harness, chunks):
    stub = (await connect(harness, sizes=ConnectionLimits(max_assemblies=1))).stub(Blobs)
    call = asyncio.ensure_future(stub.echo(TEXT))
    await until(lambda: chunks)
    call.cancel()
    await asyncio.wait([call])
    assert len(chunks) < len(TEXT) // (64 * KIB)
    assert await stub.echo(TEXT[: 200 * KIB]) == TEXT[: 200 * KIB]


async def test_the_size_limit_applies_to_the_uncompressed_message(harness):
    # grpc/grpc-rust#2484
    stub = (await connect(harness, sizes=ConnectionLimits(max_message_bytes=MIB))).stub(Blobs)
    with pytest.raises(RpcError, match=r"the request is .* exceeds the limit"):
        await stub.echo(bytes(2 * MIB))
    with pytest.raises(RpcError, match=r"the result is .* exceeds the client's limit"):
        await stub.repeat(b"a", 2 * MIB)


async def test_decompression_stops_at_the_memory_budget(harness, monkeypatch):
    sizes, decompress = [], reader.decompress_chunk
    monkeypatch.setattr(reader, "decompress_chunk", lambda body: sizes.append(64 * KIB) or decompress(body))
    stub = (await connect(harness, max_memory_bytes=MIB)).stub(Blobs)
    with pytest.raises(RpcError) as raised:
        await stub.echo(bytes(4 * MIB))
    assert (raised.value.code, raised.value.executed) == (Code.RESOURCE_EXHAUSTED, False)
    assert 0 < sum(sizes) <= MIB
    assert await stub.echo(TEXT[: 100 * KIB]) == TEXT[: 100 * KIB]


@contextlib.asynccontextmanager
async def raw_peer(harness, *, offer):
    server = await harness.serve(Blobs(), limits=Limits(compression=True, block_threshold_s=None))
    peer = RawPeer(*await asyncio.open_connection(server.endpoint.host, server.endpoint.port))
    try:
        peer.write(Hello(ConnectionLimits(), compression=offer).pack())
        answer = await peer.until(lambda found: found[0] == HELLO)
        assert Hello.unpack(answer[5]).compression is offer
        yield peer
    finally:
        await peer.close()


def body_of(size, data):
    return struct.pack("<I", size) + data


ZEROS = zlib.compress(bytes(1000))
INVALID = {
    "message too large": (17 * MIB, body_of(1000, ZEROS), "exceeds the limit of 16,777,216"),
    "chunk too large": (8 * MIB, body_of(MIB, ZEROS), "exceeds the limit of 262,144"),
    "longer than the message": (1000, body_of(1000, ZEROS), "1,000 bytes remaining"),
    "longer than declared": (2000, body_of(999, ZEROS), "one zlib stream of 999 bytes"),
    "shorter than declared": (2000, body_of(1001, ZEROS), "one zlib stream of 1,001 bytes"),
    "truncated": (2000, body_of(1000, ZEROS[:-2]), "one zlib stream"),
    "trailing data": (2000, body_of(1000, ZEROS + b"x"), "one zlib stream"),
    "wrong checksum": (2000, body_of(1000, ZEROS[:-4] + b"abcd"), "invalid COMPRESSED frame"),
    "size 0": (2000, body_of(0, ZEROS), "missing or 0"),
    "empty": (2000, b"", "missing or 0"),
}


@pytest.mark.parametrize(("total", "body", "reason"), INVALID.values(), ids=INVALID)
async def test_an_invalid_frame_closes_the_connection(harness, total, body, reason):
    async with raw_peer(harness, offer=True) as peer:
        peer.write(frame(COMPRESSED, 0, 0, 1, total, body))
        code, message = await peer.goaway()
    assert code is Code.INVALID_ARGUMENT
    assert reason in message


async def test_a_frame_is_not_expanded_beyond_its_declared_size(harness):
    # grpc/grpc-go#9114, smallnest/rpcx#943
    body = body_of(1000, zlib.compress(bytes(16 * MIB)))
    async with raw_peer(harness, offer=True) as peer:
        tracemalloc.start()
        try:
            peer.write(frame(COMPRESSED, 0, 0, 1, 2000, body))
            assert "one zlib stream of 1,000 bytes" in (await peer.goaway())[1]
            assert tracemalloc.get_traced_memory()[1] < 4 * MIB
        finally:
            tracemalloc.stop()


async def test_a_compressed_frame_is_rejected_without_negotiation(harness):
    async with raw_peer(harness, offer=False) as peer:
        peer.write(frame(COMPRESSED, 0, 0, 1, 2000, body_of(1000, ZEROS)))
        assert "unknown type" in (await peer.goaway())[1]
