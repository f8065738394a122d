"""Calls between the gRPC client and server: metadata, errors, compression, flow control and connection lifetimes."""

import asyncio
import contextvars
import gc
import gzip

import ngh2
import pytest
import trustme
from google.rpc.error_details_pb2 import ResourceInfo

import rpcfw
import rpcfw.grpc
from rpcfw import Code, ConnectionLimits, RpcError
from rpcfw._protocols.grpc.client.calls import ClientCall
from rpcfw._protocols.grpc.http2.server import Http2Exchange
from rpcfw._protocols.grpc.server.calls import GrpcCall
from rpcfw.grpc import Grpc
from rpcfw.transport import TlsTransport
from tests.protocols.grpc.raw import GRPC, codec_of, framed, scripted, unframed
from tests.protocols.grpc.service import Gone, Lab, error_of, grpc_url, listed, request, served, stream_of
from tests.support.virtual_time import virtual_time
from tests.transport.issue import write_certificate

LARGE = bytes(range(256)) * 4000


async def call_every_kind(stub):
    assert [await stub.echo(data) for data in (b"", LARGE)] == [b"", LARGE]
    assert [await listed(stub.produce(count)) for count in (0, 3)] == [[], [b"\0"] * 3]
    assert [await stub.consume(0, stream_of(items)) for items in ([], [LARGE, b"a"])] == [0, len(LARGE) + 1]
    assert await listed(stub.chat(stream_of([b"", LARGE, b"a"]))) == [b"", LARGE, b"a"]
    assert (await error_of(listed(stub.chat(stream_of([b"stop", LARGE, LARGE]))))).code is Code.ABORTED
    await stub.note(LARGE)


def lazy_tasks(loop, coroutine, **options):
    return asyncio.Task(coroutine, loop=loop, **options)


@pytest.mark.both_loops
@pytest.mark.parametrize(
    "listen",
    ["tcp://127.0.0.1:0", pytest.param("unix://{}/s", marks=pytest.mark.posix(reason="Unix sockets"))],
)
async def test_every_kind_of_call_works(listen, tmp_path_factory):
    async with served(listen=listen.format(tmp_path_factory.mktemp("g"))) as setup:
        await call_every_kind(setup.connect())
        await setup.lab.event_log.until("note")


@virtual_time
async def test_every_kind_of_call_works_with_eager_tasks_and_compression():
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    async with served() as setup:
        await call_every_kind(setup.connect("&compression=gzip"))
        await setup.lab.event_log.until("note")


@pytest.mark.parametrize(("count", "size"), [(1, 300_000), (1000, 1000)])
async def test_one_way_calls_are_delivered_if_the_client_closes_immediately(count, size):
    async with served(listen="tcp://127.0.0.1:0") as setup:
        stub = setup.connect()
        for _ in range(count):
            await stub.note(bytes(size))
        await setup.client.close()
        await asyncio.wait_for(setup.lab.event_log.until("note", count), 30)


@virtual_time
async def test_closing_a_client_does_not_wait_forever_for_one_way_calls():
    async with scripted(lambda peer, stream: None, timeout_s=None) as (client, peers):
        await client.stub(Lab).note(b"")
        waiting = asyncio.ensure_future(error_of(client.stub(Lab).echo()))
        await asyncio.sleep(1)
        closing = asyncio.ensure_future(client.close())
        assert (await asyncio.wait_for(waiting, 1)).code is Code.UNAVAILABLE
        await asyncio.wait_for(asyncio.gather(closing, peers[0].lost.wait()), 10)


@pytest.mark.slow_cases
@pytest.mark.both_loops
@pytest.mark.parametrize("listen", [None, "grpcs://127.0.0.1:0"], ids=["shared port", "own port"])
async def test_tls_negotiates_http2(listen, tmp_path):
    links, grpc = {"tls": TlsTransport(write_certificate(trustme.CA(), tmp_path, "127.0.0.1"))}, Grpc(listen)
    async with (
        rpcfw.serve(Lab("a"), listen="tls://127.0.0.1:0", transports=links, protocols=[grpc]) as server,
        rpcfw.connect(grpc.endpoints[0], transports=links) as client,
        rpcfw.connect(server.endpoint, transports=links) as native,
    ):
        await call_every_kind(client.stub(Lab))
        link = client.channels[0].connections[0].session.link
        assert link.get_extra_info("ssl_object").selected_alpn_protocol() == "h2"
        assert await native.stub(Lab).who() == "a"


async def test_the_main_port_does_not_serve_grpc_if_it_has_its_own():
    grpc = Grpc("127.0.0.1:0")
    async with served(listen="tcp://127.0.0.1:0", protocols=[grpc]) as setup:
        async with rpcfw.connect(grpc.endpoints[0]) as client:
            assert await client.stub(Lab).echo(b"a") == b"a"
        error = await error_of(setup.connect().echo())
        assert (error.code, error.executed) == (Code.UNAVAILABLE, False)


# Metadata, deadlines and errors


@virtual_time
async def test_metadata_travels_in_both_directions():
    async def action():
        metadata = rpcfw.current_call().metadata
        rpcfw.grpc.send_headers({"early": metadata["text"]})
        rpcfw.set_reply_metadata({"late-bin": metadata["data-bin"]})
        return ""

    async with served(action) as setup:
        stub, received, sent = setup.connect(), {}, {"text": "a b", "data-bin": b"\0\xff"}
        await rpcfw.with_options(stub, metadata=sent, reply_metadata=received).act()
        assert received == {"early": "a b", "late-bin": b"\0\xff"}
        for invalid in ({"text": "é"}, {"text": b"a"}, {"te": "a"}, {"a b": "c"}):
            error = await error_of(rpcfw.with_options(stub, metadata=invalid).act())
            assert (error.code, error.executed) == (Code.INVALID_ARGUMENT, False)


@virtual_time
async def test_repeated_metadata_keeps_its_order_and_headers_are_separate_from_trailers():
    async def action():
        rpcfw.grpc.send_headers([("a", value) for value in rpcfw.grpc.metadata_values("a")])
        rpcfw.grpc.add_trailers([("b-bin", value) for value in rpcfw.grpc.metadata_values("b-bin")])
        raise RpcError(Code.ABORTED, "no")

    async with served(action) as setup:
        headers = [*GRPC.items(), ("a", "1, 2"), ("b-bin", "AA"), ("a", "3"), ("b-bin", "AQ==,Ag")]
        response = await (await setup.peer()).ask(*request("act"), headers)
        assert (response.headers["a"], response.trailers["b-bin"]) == ("1, 2|3", "AA==|AQ==|Ag==")
        assert response.code == "ABORTED"


@pytest.mark.parametrize("name", ["grpc-status", "rpcfw-executed"])
@virtual_time
async def test_a_handler_cannot_set_reserved_trailers(name):
    async def action():
        rpcfw.set_reply_metadata({name: "false"})
        raise RpcError(Code.UNAVAILABLE, "no")

    async with served(action) as setup:
        error = await error_of(setup.connect().act())
        assert (error.code, error.executed) == (Code.INTERNAL, True)


@virtual_time
async def test_the_deadline_reaches_the_handler_and_cancels_it():
    async def action():
        return f"{rpcfw.current_call().remaining_s(asyncio.get_running_loop()):.2f}"

    async with served(action) as setup:
        stub = rpcfw.with_options(setup.connect(), timeout_s=2.5)
        assert await stub.act() == "2.50"
        for call in (stub.sleep(9), stub.consume(9, stream_of([LARGE] * 9))):
            assert (await error_of(call)).code is Code.DEADLINE_EXCEEDED
        await asyncio.sleep(0.1)
        assert (setup.lab.event_log.counts["cancelled"], setup.server.running) == (1, 0)


@virtual_time
async def test_errors_arrive_with_their_type_message_and_details():
    errors = [
        Gone("té"),
        RpcError(Code.ABORTED, " nö 100%\r\n", {"n": [1], "retry_after_s": 1.5}),
        rpcfw.grpc.error_with_details(Code.NOT_FOUND, "no", ResourceInfo(resource_name="7")),
        RpcError(Code.DATA_LOSS, "é" * 100_000, {"retry_after_s": 1e308}),
    ]

    async def action():
        raise errors.pop(0)

    async with served(action) as setup:
        stub, info = setup.connect(), ResourceInfo()
        with pytest.raises(Gone) as declared:
            await stub.act()
        plain, detailed, long = [await error_of(stub.act()) for _ in range(3)]
    assert declared.value.sku == "té"
    assert (plain.message, plain.details["n"], plain.details["retry_after_s"]) == (" nö 100%\r\n", [1], 1.5)
    assert rpcfw.grpc.details_of(detailed)[0].Unpack(info)
    assert (info.resource_name, long.code, long.message[:3]) == ("7", Code.DATA_LOSS, "ééé")


@virtual_time
async def test_an_error_in_a_client_stream_reaches_the_caller_and_cancels_the_handler():
    async def chunks():
        yield b"a"
        await asyncio.sleep(1)
        raise KeyError

    async with served() as setup:
        stub = setup.connect()
        for call in (stub.consume(0, chunks()), listed(stub.chat(chunks()))):
            with pytest.raises(KeyError):
                await call
        await asyncio.sleep(0.1)
        assert (setup.server.running, setup.server._dispatcher.served) == (0, 2)


@pytest.mark.parametrize(
    ("always", "headers", "flags"),
    [
        (False, {"grpc-accept-encoding": "gzip"}, 0),
        (False, {"grpc-encoding": "gzip"}, 1),
        (True, {"grpc-accept-encoding": "identity, gzip"}, 1),
        (True, {}, 0),
    ],
)
@virtual_time
async def test_a_response_is_compressed_only_for_clients_that_accept_it(always, headers, flags):
    async with served(protocols=[Grpc(gzip=always)]) as setup:
        peer = await setup.peer()
        for asked in (request("echo", bytes(5000)), request("produce", 1, 5000)):
            response = await peer.ask(*asked, {**GRPC, **headers})
            ((found, message),) = unframed(response.body)
            assert (found, response.headers.get("grpc-encoding")) == (flags, "gzip" if flags else None)
            assert codec_of(Lab, "echo").decode_result(
                gzip.decompress(message) if flags else message
            ) == bytes(5000)


# Flow control and limits


@virtual_time
async def test_a_slow_reader_pauses_the_handler_but_not_other_calls():
    async with served() as setup:
        stub = setup.connect(timeout_s=None)
        items = stub.produce(1000, 10_000)
        await anext(items)
        await asyncio.sleep(200)
        assert setup.lab.event_log.counts["produced"] < 70
        assert await stub.echo(LARGE) == LARGE
        assert len(await listed(items)) == 999


@virtual_time
async def test_a_slow_handler_pauses_the_client_stream_but_not_other_calls():
    sent = []

    async def chunks():
        for number in range(1000):
            sent.append(number)
            yield bytes(10_000)

    async with served() as setup:
        stub = setup.connect(timeout_s=None)
        uploading = asyncio.ensure_future(stub.consume(200, chunks()))
        await asyncio.sleep(199)
        assert len(sent) < 70
        assert await stub.echo(LARGE) == LARGE
        assert await uploading == 10_000_000


@virtual_time
async def test_closing_or_dropping_a_stream_cancels_its_handler():
    async with served() as setup:
        stub = setup.connect()
        closed, dropped = stub.produce(10**9, 1000), stub.produce(10**9, 1000)
        assert await anext(closed) == await anext(dropped)
        await closed.aclose()
        del dropped
        await asyncio.wait_for(setup.lab.event_log.until("closed", 2), 1)


@virtual_time
async def test_calls_above_the_stream_limit_wait_for_their_turn():
    async with served(connection=ConnectionLimits(max_streams=2)) as setup:
        stub = setup.connect()
        calls = [asyncio.ensure_future(stub.sleep(1)) for _ in range(9)]
        await asyncio.sleep(0.1)
        late = await error_of(rpcfw.with_options(stub, timeout_s=0.1).echo())
        assert (setup.server.running, late.code, late.executed) == (2, Code.DEADLINE_EXCEEDED, False)
        calls.pop(0).cancel()
        calls.pop().cancel()
        connection = setup.connection
        await asyncio.gather(*calls)
        for _ in range(5):  # calls that end before their request do not keep a stream
            await error_of(listed(stub.chat(stream_of([b"stop", LARGE, LARGE]))))
        assert (setup.lab.event_log.counts["sleep"], setup.connection) == (8, connection)


@virtual_time
async def test_an_overloaded_server_reports_that_the_call_did_not_run():
    async with served(max_running=1) as setup:
        stub = setup.connect()
        first = asyncio.ensure_future(stub.sleep(1))
        await setup.lab.event_log.until("sleep")
        error = await error_of(stub.echo())
        assert (error.code, error.executed, await first) == (Code.RESOURCE_EXHAUSTED, False, None)


# Connections


@virtual_time
async def test_the_server_disconnects_a_client_that_ignores_pings():
    async with served(keepalive_s=5, keepalive_timeout_s=2) as setup:
        healthy, silent = await setup.peer(), await setup.peer()
        streams = [peer.start(*request("sleep", 60.0)) for peer in (healthy, silent)]
        silent.is_silent = True
        healthy.flush()
        await asyncio.wait_for(silent.response(streams[1]), 10)
        assert silent.lost.is_set()
        assert (await healthy.response(streams[0])).code == "OK"
        assert setup.lab.event_log.counts["cancelled"] == 1


@pytest.mark.parametrize("limit", ["idle_s", "max_age_s"])
@virtual_time
async def test_a_connection_that_the_server_retires_is_replaced_without_errors(limit):
    async with served(**{limit: 2}) as setup:
        stub = setup.connect()
        await stub.echo()
        first = setup.connection
        await stub.sleep(5)
        await asyncio.sleep(5)
        assert first.session.closed
        assert await stub.echo(b"a") == b"a"


@virtual_time
async def test_shutdown_sends_goaway_twice_and_serves_requests_that_cross_the_first():
    async with served() as setup:
        peer = await setup.peer()
        await peer.ask(*request("echo", b""))
        peer.link.pause_reading()
        closing = asyncio.ensure_future(setup.server.drain())
        await asyncio.sleep(0.5)
        stream = peer.start(*request("sleep", 3.0))
        peer.flush()
        peer.link.resume_reading()
        assert (await peer.response(stream)).code == "OK"
        assert [event.last_stream_id for event in peer.seen(ngh2.GoAwayReceived)] == [2**31 - 1, stream]
        kinds = [type(event) for event in peer.seen(ngh2.GoAwayReceived | ngh2.PingReceived)]
        assert kinds == [ngh2.GoAwayReceived, ngh2.PingReceived, ngh2.GoAwayReceived]
        await closing


@virtual_time
async def test_a_stream_that_starts_just_before_goaway_is_read_is_served():
    async with served() as setup:
        stub = setup.connect()
        await stub.echo()
        session = setup.connection.session
        uploading = asyncio.ensure_future(stub.consume(0, stream_of([b"a"])))
        await asyncio.sleep(0)  # the request is queued, but not written
        goaway = bytes.fromhex("000008 07 00 00000000 7fffffff 00000000")
        session.get_buffer(len(goaway))[: len(goaway)] = goaway
        session.buffer_updated(len(goaway))
        assert await uploading == 1


@virtual_time
async def test_calls_that_outlast_the_grace_period_fail_as_possibly_executed():
    async with served() as setup:
        calling = asyncio.ensure_future(setup.connect(timeout_s=None).sleep(9999))
        await setup.lab.event_log.until("sleep")
        await setup.server.drain(1)
        error = await error_of(calling)
        assert (error.code, error.executed) == (Code.UNAVAILABLE, None)


@virtual_time
async def test_a_request_that_is_split_into_single_bytes_is_understood():
    codec = codec_of(Lab, "chat")
    async with served() as setup:
        peer = await setup.peer()
        for path, body in (request("echo", b"abc"), (codec.path, framed(codec.encode_item(b"abc")))):
            stream = peer.start(path, end=False)
            for byte in body:
                peer.engine.send_data(stream, bytes([byte]))
                peer.flush()
                await asyncio.sleep(0.01)
            peer.engine.end_stream(stream)
            assert (await peer.response(stream)).body == framed(codec.encode_result(b"abc"))


@pytest.mark.slow_cases
@pytest.mark.both_loops
async def test_context_variables_do_not_leak_between_calls():
    variable = contextvars.ContextVar("variable", default="unset")

    async def action():
        before = variable.get()
        variable.set("set")
        rpcfw.set_reply_metadata({"a": "b"})
        return before + "." * 1_000_000  # fills the write buffer, so that reading pauses and resumes

    async with served(action, "tcp://127.0.0.1:0") as setup:
        stub = setup.connect()
        for _ in range(2):
            assert {each.rstrip(".") for each in await asyncio.gather(*(stub.act() for _ in range(8)))} == {
                "unset"
            }


@pytest.mark.usefixtures("small_heap")
@virtual_time
async def test_finished_calls_are_freed_without_the_garbage_collector():
    async def action():
        raise RpcError(Code.ABORTED, "no")

    async def ignoring(call):
        try:
            await call
        except RpcError:
            return

    async with served(action) as setup:
        stub = rpcfw.with_options(setup.connect(), timeout_s=1)
        gc.collect()
        gc.disable()
        try:
            await ignoring(stub.echo(LARGE))
            await ignoring(stub.act())
            await ignoring(stub.sleep(9))
            await ignoring(listed(stub.produce(3)))
            await ignoring(stub.consume(0, stream_of([b"a"])))
            await ignoring(stub.consume(9, stream_of([b"a"])))
            await ignoring(listed(stub.chat(stream_of([b"a", b"stop"]))))
            await asyncio.sleep(20)  # a cancelled timer keeps its context until it is due
            kinds = (ClientCall, GrpcCall, Http2Exchange)
            left = [each for each in gc.get_objects() if issubclass(type(each), kinds)]
        finally:
            gc.enable()
        assert not left


def test_the_blocking_client_calls_a_grpc_server():
    def call(url):
        with rpcfw.blocking.connect(url) as client:
            stub = client.stub(Lab)
            return stub.echo(b"a"), list(stub.produce(2)), stub.consume(0, iter([b"ab", b"c"]))

    async def main():
        async with served(listen="tcp://127.0.0.1:0") as setup:
            return await asyncio.to_thread(call, grpc_url(setup.server.endpoint))

    assert asyncio.run(main()) == (b"a", [b"\0", b"\0"], 3)
