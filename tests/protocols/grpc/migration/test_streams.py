"""The streams and threads of a servicer behave as they do in grpcio."""

import asyncio
import contextlib
import threading

import grpc
import pytest
import trustme
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

import rpcfw
import rpcfw.blocking
from rpcfw.grpc import Grpc, from_servicer, interface_of
from tests.protocols.grpc.migration.serving import serving

NOT_UTF8 = b"\x0a\x01\xff"
LIMITS = rpcfw.Limits(connection=rpcfw.ConnectionLimits(max_message_bytes=100_000))


async def status_of_import(channel, message):
    call = channel.stream_unary("/notes.Notes/Import")()
    await call.write(b"")
    await call.write(message)
    return await call.code()


@pytest.mark.parametrize("style", ["sync", "iterator", "read"])
@pytest.mark.parametrize(
    ("message", "code"),
    [(NOT_UTF8, grpc.StatusCode.INVALID_ARGUMENT), (bytes(100_001), grpc.StatusCode.RESOURCE_EXHAUSTED)],
    ids=["corrupt", "oversized"],
)
async def test_an_unreadable_message_fails_the_call_even_if_the_error_is_caught(notes, style, message, code):
    is_active = []

    def sync(requests, context):
        with contextlib.suppress(grpc.RpcError):
            list(requests)
        is_active.append(context.is_active())
        context.set_code(grpc.StatusCode.OK)
        return notes.Note()

    async def iterator(requests, context):
        with contextlib.suppress(Exception):
            async for _ in requests:
                pass
        is_active.append(not context.done())
        return notes.Note()

    async def read(requests, context):
        with contextlib.suppress(Exception):
            while await context.read() is not grpc.aio.EOF:
                pass
        is_active.append(not context.done())
        return notes.Note()

    servicer = notes.stubs.NotesServicer()
    servicer.Import = {"sync": sync, "iterator": iterator, "read": read}[style]
    async with serving(notes, servicer, limits=LIMITS) as channel:
        assert await status_of_import(channel, message) == code
    assert is_active == [False]


async def test_an_uncaught_read_error_is_not_logged(notes):
    class Notes(notes.stubs.NotesServicer):
        def Import(self, requests, context):
            return list(requests).pop()

    async with serving(notes, Notes()) as channel:
        assert await status_of_import(channel, NOT_UTF8) == grpc.StatusCode.INVALID_ARGUMENT


async def test_the_call_fails_while_the_method_still_waits_for_its_reader_thread(notes, monkeypatch):
    monkeypatch.setattr("rpcfw._server.servicers.context._UNWIND_S", 0.0)
    has_failed = threading.Event()
    waits = []

    def read(requests):
        with contextlib.suppress(Exception):
            list(requests)

    class Notes(notes.stubs.NotesServicer):
        def Import(self, requests, context):
            threading.Thread(target=read, args=[requests]).start()
            waits.append(has_failed.wait(20))
            return notes.Note()

    async with serving(notes, Notes()) as channel:
        assert await status_of_import(channel, NOT_UTF8) == grpc.StatusCode.INVALID_ARGUMENT
        has_failed.set()
    assert waits == [True]


@pytest.mark.both_loops(uvloop="scenarios")
@pytest.mark.parametrize("limit", [1, 3])
async def test_unary_calls_and_streams_share_the_thread_limit(notes, limit):
    threads = set()
    all_busy = threading.Barrier(limit, timeout=20)

    class Notes(notes.stubs.NotesServicer):
        def Get(self, request, context):
            threads.add(threading.current_thread())
            all_busy.wait()
            return request

        def List(self, request, context):
            yield self.Get(request, context)

    async with serving(notes, Notes(), limits=rpcfw.Limits(threads=limit)) as channel:
        stub = notes.stubs.NotesStub(channel)
        unary = [stub.Get(notes.Note()) for _ in range(6)]
        streams = [stub.List(notes.Note()).read() for _ in range(6)]
        await asyncio.gather(*unary, *streams)
    assert len(threads) == limit


async def test_a_call_that_waits_for_open_streams_is_reported_and_can_be_cancelled(
    notes, caplog, monkeypatch
):
    monkeypatch.setattr("rpcfw._server.servicers.threads._LONG_WAIT_S", 0.0)

    class Notes(notes.stubs.NotesServicer):
        def Get(self, request, context):
            return request

        def Edit(self, requests, context):
            yield from requests

    async with serving(notes, Notes(), limits=rpcfw.Limits(threads=1)) as channel:
        stub = notes.stubs.NotesStub(channel)
        first = stub.Edit()
        await first.write(notes.Note())
        await first.read()
        assert "open streams" not in caplog.text
        second = stub.Edit()
        while "open streams hold all 1 threads" not in caplog.text:  # logs have no event
            await asyncio.sleep(0.001)
        second.cancel()
        unary = stub.Get(notes.Note(name="a"))
        await first.done_writing()
        assert (await unary).name == "a"


async def test_watchers_of_grpcios_health_servicer_hold_no_thread():
    servicer = health.HealthServicer()
    request, statuses = health_pb2.HealthCheckRequest(), health_pb2.HealthCheckResponse
    async with (
        rpcfw.serve(
            from_servicer(servicer, health_pb2), protocols=[Grpc()], limits=rpcfw.Limits(threads=1)
        ) as server,
        grpc.aio.insecure_channel(f"127.0.0.1:{server.endpoint.port}") as channel,
    ):
        stub = health_pb2_grpc.HealthStub(channel)
        watches = [stub.Watch(request, timeout=30) for _ in range(3)]
        assert [(await watch.read()).status for watch in watches] == [statuses.SERVING] * 3
        servicer.set("", statuses.NOT_SERVING)
        assert [(await watch.read()).status for watch in watches] == [statuses.NOT_SERVING] * 3
        assert (await stub.Check(request)).status == statuses.NOT_SERVING


@pytest.mark.both_loops
@pytest.mark.parametrize("scheme", ["grpc", "grpcs", "tcp"])
async def test_a_yielded_message_is_sent_before_the_next_step_blocks(notes, scheme, tmp_path, monkeypatch):
    monkeypatch.setattr("rpcfw._protocols.grpc.messages._BATCH_S", 600.0)
    received = threading.Semaphore(0)

    class Notes(notes.stubs.NotesServicer):
        async def List(self, request, context):
            for _ in range(5):
                yield request
                assert received.acquire(timeout=20)

    def count_messages(url):
        with rpcfw.blocking.connect(url) as client:
            return len([received.release() for _ in client.stub(interface_of(notes.pb2)).List(notes.Note())])

    listen, options = "tcp://127.0.0.1:0", ""
    if scheme == "grpcs":
        authority = trustme.CA()
        authority.cert_pem.write_to_path(tmp_path / "ca.pem")
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "own.pem")
        listen, options = f"tls://127.0.0.1:0?cert={tmp_path}/own.pem", f"?ca={tmp_path}/ca.pem"
    async with rpcfw.serve(from_servicer(Notes(), notes.pb2), listen=listen, protocols=[Grpc()]) as server:
        url = f"{scheme}://127.0.0.1:{server.endpoint.port}{options}"
        assert await asyncio.to_thread(count_messages, url) == 5


@pytest.mark.parametrize("code", [None, grpc.StatusCode.OK, grpc.StatusCode.NOT_FOUND])
async def test_details_survive_an_exception(notes, code, caplog):
    class Notes(notes.stubs.NotesServicer):
        def Get(self, request, context):
            context.set_code(code)
            context.set_details("the notebook is locked")
            raise KeyError("private")

    async with serving(notes, Notes()) as channel:
        call = notes.stubs.NotesStub(channel).Get(notes.Note())
        assert await call.details() == "the notebook is locked"
        assert await call.code() == (code if code == grpc.StatusCode.NOT_FOUND else grpc.StatusCode.UNKNOWN)
    assert "KeyError: 'private'" in caplog.text
