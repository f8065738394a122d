"""Invalid, oversized and excessive requests. They fail their own call, and the connection keeps working."""

import asyncio
import base64
import gzip
import random
import tracemalloc

import ngh2
import pytest

import rpcfw
from rpcfw import Code, ConnectionLimits
from rpcfw._protocols.grpc.http2 import link
from tests.protocols.grpc.raw import GRPC, codec_of, framed, http2_frame
from tests.protocols.grpc.service import Gone, Lab, error_of, listed, request, served, stream_of
from tests.support.virtual_time import virtual_time

LIMIT = 200_000
SMALL = ConnectionLimits(max_message_bytes=LIMIT)
PATH, BODY = request("echo", b"a")
GZIP = {**GRPC, "grpc-encoding": "gzip"}
BOMB = framed(gzip.compress(bytes(50 * LIMIT)), 1)
HEADERS, RST_STREAM, CONTINUATION = 1, 3, 9

REQUESTS = {  # the body, the headers, and the status
    "oversized": (framed(bytes(LIMIT + 1)), GRPC, "RESOURCE_EXHAUSTED"),
    "announces 4 GiB": (b"\0\xff\xff\xff\xffa", GRPC, "RESOURCE_EXHAUSTED"),
    "decompression bomb": (BOMB, GZIP, "RESOURCE_EXHAUSTED"),
    "invalid gzip": (framed(b"plain", 1), GZIP, "INTERNAL"),
    "truncated gzip": (framed(gzip.compress(b"")[:-1], 1), GZIP, "INTERNAL"),
    "compressed without an encoding": (framed(gzip.compress(b""), 1), GRPC, "INTERNAL"),
    "empty message marked as compressed": (framed(b"", 1), GZIP, "OK"),
    "unknown encoding": (BODY, {**GRPC, "grpc-encoding": "snappy"}, "UNIMPLEMENTED"),
    "unknown flag": (framed(b"", 0x80), GZIP, "INTERNAL"),
    "truncated": (BODY[:-1], GRPC, "INTERNAL"),
    "no message": (b"", GRPC, "UNIMPLEMENTED"),
    "two messages": (BODY * 2, GRPC, "UNIMPLEMENTED"),
    "not protobuf": (framed(b"\xff"), GRPC, "INVALID_ARGUMENT"),
    "invalid timeout": (BODY, {**GRPC, "grpc-timeout": "-1S"}, "INTERNAL"),
    "zero timeout": (BODY, {**GRPC, "grpc-timeout": "0n"}, "DEADLINE_EXCEEDED"),
    "longest timeout": (BODY, {**GRPC, "grpc-timeout": "99999999H"}, "OK"),
    "invalid base64": (BODY, {**GRPC, "a-bin": "!"}, "INVALID_ARGUMENT"),
    "100 KB header that compresses to 64 KiB": (BODY, {**GRPC, "a": "a" * 100_000}, "RESOURCE_EXHAUSTED"),
    "100 KB of headers": (BODY, {**GRPC, **{f"a{n}": "~" * 1000 for n in range(100)}}, "RESOURCE_EXHAUSTED"),
    "2,000 headers": (BODY, {**GRPC, **{f"name-{n}": "value" for n in range(2000)}}, "RESOURCE_EXHAUSTED"),
}


@pytest.mark.slow_cases
@pytest.mark.parametrize("name", REQUESTS)
@virtual_time
async def test_a_bad_request_affects_only_its_own_call(name):
    body, headers, code = REQUESTS[name]
    async with served(connection=SMALL) as setup:
        peer = await setup.peer()
        other = peer.start(*request("sleep", 5.0))
        assert (await peer.ask(PATH, body, headers)).code == code
        assert setup.lab.event_log.counts["echo"] == (code == "OK")
        assert [(await peer.response(other)).code, (await peer.ask(PATH, BODY)).code] == ["OK", "OK"]


@pytest.mark.parametrize("name", ["oversized", "decompression bomb", "truncated", "not protobuf"])
@virtual_time
async def test_a_bad_item_ends_a_client_stream_after_the_good_ones(name):
    (body, headers, code), codec = REQUESTS[name], codec_of(Lab, "chat")
    async with served(connection=SMALL) as setup:
        peer = await setup.peer()
        response = await peer.ask(codec.path, framed(codec.encode_item(b"a")) + body, headers)
        assert (response.body, response.code) == (framed(codec.encode_result(b"a")), code)
        assert (await peer.ask(PATH, BODY)).code == "OK"


@pytest.mark.slow
@virtual_time
async def test_a_message_that_expands_when_decoded_is_rejected():
    async with served() as setup:
        peer = await setup.peer()
        response = await peer.ask("/t.Lab/Rows", framed(gzip.compress(b"\n\0" * 7_000_000), 1), GZIP)
        assert [response.code, (await peer.ask(PATH, BODY)).code] == ["RESOURCE_EXHAUSTED", "OK"]


@virtual_time
async def test_highly_compressed_items_do_not_block_the_event_loop():
    codec, turns = codec_of(Lab, "consume"), []
    item = framed(gzip.compress(codec.encode_item(bytes(1_000_000))), 1)
    async with served() as setup:
        peer = await setup.peer()
        asking = asyncio.ensure_future(peer.ask(codec.path, item * 40, GZIP))
        while not asking.done():
            turns.append(await asyncio.sleep(0))
        assert asking.result().code == "OK"
        assert len(turns) >= 40


@virtual_time
async def test_base64_with_excessive_padding_is_rejected():
    body = b"".join(base64.b64encode(bytes([byte])) for byte in request("echo", bytes(50_000))[1])
    async with served() as setup:
        peer = await setup.peer()
        response = await peer.ask(PATH, body, {"content-type": "application/grpc-web-text"})
        assert b"grpc-status: 3\r\n" in base64.b64decode(response.body)


@pytest.mark.parametrize("name", ["name", "accept-encoding"])
@virtual_time
async def test_headers_that_expand_when_decoded_are_not_retained(name):
    headers = [*GRPC.items(), *[(name, "a" * 2000)] * 100]  # each repetition takes one byte
    async with served() as setup:
        peer = await setup.peer()
        tracemalloc.start()
        try:
            responses = [await peer.ask(PATH, BODY, headers, end=False) for _ in range(50)]
            retained, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert {response.code for response in responses} == {"RESOURCE_EXHAUSTED"}
        assert retained < 2_000_000


@virtual_time
async def test_a_client_keeps_its_connection_when_its_metadata_is_too_large():
    async with served() as setup:
        stub = setup.connect()
        await stub.echo()
        connection = setup.connection
        for size in (20_000, 100_000):
            metadata = {"a-bin": random.Random(1).randbytes(size)}
            error = await error_of(rpcfw.with_options(stub, metadata=metadata).echo())
            assert (error.code, error.executed) == (Code.RESOURCE_EXHAUSTED, False)
        assert await stub.echo(b"a") == b"a"
        assert setup.connection is connection


@virtual_time
async def test_a_single_header_above_the_limit_of_libnghttp2_closes_only_its_own_connection():
    async with served() as setup:
        peer, other = await setup.peer(), asyncio.ensure_future(setup.connect().sleep(5))
        await peer.ask(PATH, BODY, {**GRPC, "a": "~" * 100_000})
        assert peer.engine.remote_settings[ngh2.Setting.MAX_HEADER_LIST_SIZE] == 65_536
        assert [event.error_code for event in peer.seen(ngh2.GoAwayReceived)] == [
            ngh2.ErrorCode.COMPRESSION_ERROR
        ]
        assert await other is None


@pytest.mark.parametrize("size", [100_000, 2_000_000])
@virtual_time
async def test_an_error_that_is_too_large_for_trailers_keeps_its_code(size):
    async def action():
        raise Gone(random.Random(1).randbytes(size // 2).hex())

    async with served(action) as setup:
        stub = setup.connect()
        other = asyncio.ensure_future(stub.sleep(1))
        error = await error_of(stub.act())
        assert (error.code, await other) == (Code.NOT_FOUND, None)
        assert "details are too large" in error.message


@pytest.mark.parametrize("query", ["", "&compression=gzip"])
@virtual_time
async def test_an_oversized_reply_fails_only_its_own_call(query):
    async with served() as setup:
        stub = setup.connect(query, options=rpcfw.ConnectionOptions(settings=SMALL))
        other, large = asyncio.ensure_future(stub.sleep(1)), bytes(5 * LIMIT)
        for call in (stub.echo(large), listed(stub.chat(stream_of([large])))):
            error = await error_of(call)
            assert (error.code, error.executed) == (Code.RESOURCE_EXHAUSTED, True)
        assert (await other, setup.connection.budget.used) == (None, 0)


@virtual_time
async def test_incomplete_requests_count_against_the_memory_budget_until_they_time_out():
    path, body = request("echo", bytes(LIMIT - 10))
    async with served(connection=SMALL, max_memory_bytes=3 * LIMIT) as setup:
        peer = await setup.peer()
        streams = [peer.start(path, body[:-1], end=False) for _ in range(4)]
        codes = [(await peer.response(stream)).code for stream in streams]
        assert sorted(codes) == ["DEADLINE_EXCEEDED"] * 3 + ["RESOURCE_EXHAUSTED"]
        assert (await peer.ask(path, body)).code == "OK"


@virtual_time
async def test_the_incomplete_first_message_of_a_client_stream_times_out():
    async with served() as setup:
        peer = await setup.peer()
        waiting = peer.start("/t.Lab/Consume", end=False)
        response = await peer.ask("/t.Lab/Consume", framed(bytes(LIMIT))[:-1], end=False)
        assert response.code == "DEADLINE_EXCEEDED"
        await asyncio.sleep(600)
        peer.engine.send_data(waiting, framed(b""), end_stream=True)
        assert (await peer.response(waiting)).code == "OK"


@pytest.mark.slow
@virtual_time
async def test_a_flood_of_resets_starts_no_handler_and_ends_the_connection():
    async with served() as setup:
        peer = await setup.peer()
        await peer.ask(PATH, BODY)
        peer.is_silent, block = True, b"\x83\x86\x84\x01\x01a"  # POST http://a/
        for first in range(3, 1_000_000, 2000):
            if peer.link.is_closing():
                break
            peer.link.write(
                b"".join(
                    http2_frame(HEADERS, 4, stream, block) + http2_frame(RST_STREAM, 0, stream, b"\0\0\0\x08")
                    for stream in range(first, first + 2000, 2)
                )
            )
            await asyncio.sleep(0.001)
        assert peer.link.is_closing()
        assert setup.server._dispatcher.served == 1
        assert await setup.connect().echo(b"a") == b"a"


@pytest.mark.parametrize("payload", [b"", b"\0\x01a\x7e" + b"b" * 126], ids=["empty", "headers"])
@virtual_time
async def test_a_flood_of_continuation_frames_ends_the_connection(payload):
    async with served(handshake_timeout_s=60, keepalive_s=None) as setup:
        peer = await setup.peer()
        await peer.ask(PATH, BODY)
        peer.link.write(http2_frame(HEADERS, 0, 3, b"\x83") + http2_frame(CONTINUATION, 0, 3, payload) * 100)
        await asyncio.wait_for(peer.lost.wait(), 5)
        assert await setup.connect().echo(b"a") == b"a"


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0, 100], ids=["crossing the reply", "running"])
@virtual_time
async def test_a_client_that_cancels_10_000_calls_keeps_its_connection(seconds):
    async with served() as setup:
        stub = setup.connect()
        await stub.echo()
        connection = setup.connection
        for done in range(1000, 10_001, 1000):
            connection.session.link.pause_reading()  # so that replies arrive after the cancellation
            calls = [asyncio.ensure_future(stub.sleep(seconds)) for _ in range(1000)]
            await setup.lab.event_log.until("sleep", done)
            await asyncio.sleep(0.001)
            for call in calls:
                call.cancel()
            await asyncio.sleep(0.001)
            connection.session.link.resume_reading()
            await asyncio.sleep(0.001)
        assert await stub.echo(b"a") == b"a"
        assert setup.connection is connection
        assert setup.lab.event_log.counts["cancelled"] == (10_000 if seconds else 0)


@virtual_time
async def test_abandoned_streams_do_not_use_up_the_window_of_the_connection(monkeypatch):
    monkeypatch.setattr(link, "_MAX_WINDOW", 1_000_000)
    async with served(connection=SMALL) as setup:
        stub, peer = setup.connect(), await setup.peer()
        for _ in range(20):
            for count in (2, 100):  # the first stream ends before it is abandoned, and the second does not
                items = stub.produce(count, 100_000)
                await anext(items)
                await asyncio.sleep(0.1)
                await items.aclose()
            await error_of(rpcfw.with_options(stub, timeout_s=1).consume(5, stream_of([bytes(100_000)] * 9)))
            await error_of(stub.echo(bytes(2 * LIMIT)))
            stream = peer.start(*request("echo", bytes(60_000)))
            data = peer.engine.data_to_send()
            peer.engine.reset_stream(stream)
            peer.link.write(data + peer.engine.data_to_send())  # the handler never starts
        assert len(await stub.echo(bytes(100_000))) == 100_000
        assert (await peer.ask(*request("echo", bytes(100_000)))).code == "OK"


@virtual_time
async def test_a_stream_that_is_blocked_by_flow_control_is_released_after_its_deadline():
    async with served() as setup:
        peer = await setup.peer(settings={ngh2.Setting.INITIAL_WINDOW_SIZE: 0})
        asking = peer.ask(*request("produce", 9, 1_000_000), {**GRPC, "grpc-timeout": "1S"})
        assert (await asyncio.wait_for(asking, 600)).reset == ngh2.ErrorCode.CANCEL
        assert (setup.lab.event_log.counts["produced"], setup.lab.event_log.counts["closed"]) == (1, 1)


@pytest.mark.long
@pytest.mark.time_limit(900)
async def test_a_connection_survives_a_million_calls():
    async with served(listen="tcp://127.0.0.1:0") as setup:
        stub = setup.connect()
        await stub.who()
        connection = setup.connection

        async def call():
            for _ in range(10_000):
                await stub.who()

        await asyncio.gather(*(call() for _ in range(100)))
        assert (setup.connection, connection.next_stream) == (connection, 1_000_002)
        assert not connection.session.streams
