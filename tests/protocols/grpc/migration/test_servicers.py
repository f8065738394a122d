"""A servicer behaves as it does in grpcio's own servers, for each call kind, style and use of the context."""

import asyncio
import contextlib
import contextvars
import inspect
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import grpc
import httpx
import pytest
from google.rpc.status_pb2 import Status
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc
from grpc_status import rpc_status

import rpcfw
from rpcfw.auth import Login, StaticTokens, public
from rpcfw.grpc import Grpc, from_servicer, interface_of
from rpcfw.http import Http
from rpcfw.middleware import IdempotencyCache, MemoryIdempotencyStore
from tests.support.one_tenant import one_tenant_cache

PAIRS = (("x-a", "1"), ("x-a", "2, 3"), ("x-b-bin", b"\0"), ("x-b-bin", b"\xff"))
METHODS = ("Get", "List", "Import", "Edit")
USES = {
    "nothing": lambda c: None,
    "headers": lambda c: c.send_initial_metadata(PAIRS),
    "trailers": lambda c: [c.set_trailing_metadata(each) for each in ((("x-old", "1"),), PAIRS)],
    "metadata": lambda c: [
        [value for key, value in c.invocation_metadata() if key == name] for name in dict(PAIRS)
    ],
    "peer": lambda c: (c.peer().rpartition(":")[0], c.peer_identities(), c.peer_identity_key()),
    "deadline": lambda c: 0 < c.time_remaining() < 700,
    "compression": lambda c: (c.set_compression(grpc.Compression.Gzip), c.disable_next_message_compression()),
    "details": lambda c: (c.set_details("a"), c.details(), c.set_details("")),
    "headers from elsewhere": lambda c: contextvars.Context().run(c.send_initial_metadata, PAIRS),
    "rich status": lambda c: c.abort_with_status(rpc_status.to_status(Status(code=5, message="a"))),
    "reused trailers": lambda c: (
        c.set_trailing_metadata(pairs := [*PAIRS]),
        c.details() == "" and pairs.clear(),
    ),
    "text as bytes": lambda c: (
        c.set_trailing_metadata(pairs := (("x-page", b"Yg=="), ("grpc-request-id", "2"))),
        c.send_initial_metadata((*pairs, (b"x-key", "1"))),
    )[1],
    "security": lambda c: sorted(c.auth_context().items()),
    "ok": lambda c: c.set_code(grpc.StatusCode.OK),
    "code": lambda c: (
        c.set_code(grpc.StatusCode.NOT_FOUND),
        c.set_details("é 100%"),
        c.set_trailing_metadata(PAIRS),
    ),
    **{code.name: lambda c, code=code: c.abort(code, "why") for code in list(grpc.StatusCode)[1:]},
}


def servicer_of(notes, style):
    async def reply(request, context):
        found = USES[request.name](context)
        return notes.Note(text=repr(await found if inspect.isawaitable(found) else found))

    class Generators(notes.stubs.NotesServicer):
        async def Get(self, request, context):
            return await reply(request, context)

        async def List(self, request, context):
            yield (note := await reply(request, context))
            note.name = "reused"
            yield note

        async def Import(self, requests, context):
            return await reply([each async for each in requests].pop(), context)

        async def Edit(self, requests, context):
            yield await self.Import(requests, context)

    class Writers(Generators):
        async def List(self, request, context):
            async for note in super().List(request, context):
                await context.write(note)

        async def Import(self, requests, context):
            request = await context.read()
            assert await context.read() is grpc.aio.EOF
            return await reply(request, context)

        async def Edit(self, requests, context):
            await context.write(await self.Import(requests, context))

    class Blocking(notes.stubs.NotesServicer):
        def Get(self, request, context):
            assert threading.current_thread() is not threading.main_thread()
            return notes.Note(text=repr(USES[request.name](context)))

        def List(self, request, context):
            yield self.Get(request, context)

        def Import(self, requests, context):
            return self.Get([requests.next(), *requests].pop(), context)

        def Edit(self, requests, context):
            yield self.Import(requests, context)

    return {"generators": Generators, "writers": Writers, "blocking": Blocking}[style]()


def outcomes(notes, port):
    found = {}
    with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        for method in METHODS:
            for use in USES:
                send = channel.stream_stream(
                    f"/notes.Notes/{method}", notes.Note.SerializeToString, notes.Note.FromString
                )
                call, replies = send(iter([notes.Note(name=use)]), metadata=PAIRS, timeout=600), []
                with contextlib.suppress(grpc.RpcError):
                    replies.extend(call)
                if call.code() != grpc.StatusCode.OK and method in ("Get", "Import"):
                    replies = []
                sent = [
                    [
                        tuple(each)
                        for each in part
                        if each[0].startswith(("x-", "grpc-status-", "grpc-request-"))
                    ]
                    for part in (call.initial_metadata(), call.trailing_metadata())
                ]
                found[method, use] = (call.code().name, call.details() or "", replies, sent)
    return found


def serve(notes, servicer, interceptors=(), **options):
    service = from_servicer(servicer, notes.pb2, interceptors=interceptors)
    return rpcfw.serve(service, listen="tcp://127.0.0.1:0", protocols=[Grpc(), Http()], **options)


async def call(notes, client, method, use):
    async def requests():
        yield notes.Note(name=use)

    result = getattr(client.stub(interface_of(notes.pb2)), method)(
        requests() if method in ("Import", "Edit") else notes.Note(name=use)
    )
    return [await result] if method in ("Get", "Import") else [each async for each in result]


@pytest.mark.slow
@pytest.mark.parametrize("style", ["generators", "writers", "blocking"])
async def test_the_outcome_equals_that_of_grpcio(notes, style):
    with ThreadPoolExecutor(2) as threads:
        reference = grpc.server(threads) if style == "blocking" else grpc.aio.server()
        notes.stubs.add_NotesServicer_to_server(servicer_of(notes, style), reference)
        port = reference.add_insecure_port("127.0.0.1:0")
        await (reference.start() or asyncio.sleep(0))
        try:
            expected = await asyncio.to_thread(outcomes, notes, port)
        finally:
            await (
                asyncio.to_thread(reference.stop(None).wait) if style == "blocking" else reference.stop(None)
            )
    async with serve(notes, servicer_of(notes, style)) as server:
        assert await asyncio.to_thread(outcomes, notes, server.endpoint.port) == expected
        async with rpcfw.connect(server.endpoint) as client:
            for method in METHODS:
                for use in ("nothing", "headers", "trailers", "peer", "security", "compression"):
                    assert await call(notes, client, method, use) == expected[method, use][2]
                with pytest.raises(rpcfw.RpcError, match="NOT_FOUND"):
                    await call(notes, client, method, "code")


class Deny:
    def intercept_service(self, continuation, details):
        def deny(request, context):
            with contextlib.suppress(Exception):
                context.abort(grpc.StatusCode.PERMISSION_DENIED, details.method)
            return request

        return grpc.unary_unary_rpc_method_handler(deny)


async def test_interceptors_run_for_every_protocol_and_an_abort_cannot_be_caught(notes):
    async with serve(notes, servicer_of(notes, "generators"), [Deny()]) as server:
        address = f"127.0.0.1:{server.endpoint.port}"
        for scheme in ("tcp", "grpc"):
            async with rpcfw.connect(f"{scheme}://{address}") as client:
                for method in METHODS:
                    with pytest.raises(rpcfw.RpcError, match=f"PERMISSION_DENIED.*/notes.Notes/{method}"):
                        await call(notes, client, method, "nothing")
        async with httpx.AsyncClient(trust_env=False) as web:
            assert (
                await web.post(f"http://{address}/notes.Notes/Get", json={"request": {}})
            ).status_code == 403
    with pytest.raises(ValueError, match="without running its interceptors"):
        serve(notes, servicer_of(notes, "generators"), [Deny()], middleware=[IdempotencyCache()])


async def test_decorators_take_effect_and_missing_methods_are_unimplemented(notes):
    def refuse() -> None:
        raise rpcfw.RpcError(rpcfw.Code.ABORTED, "guarded")

    class Notes(notes.stubs.NotesServicer):
        @public
        @rpcfw.guard(refuse)
        async def Get(self, request, context):
            return request

        @public
        def List(self, request, context):
            return super().List(request, context)

    async with (
        serve(notes, Notes(), middleware=[Login(StaticTokens({}))]) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        for method, code in {"Get": "ABORTED", "List": "UNIMPLEMENTED", "Edit": "UNAUTHENTICATED"}.items():
            with pytest.raises(rpcfw.RpcError, match=code):
                await call(notes, client, method, "")


@pytest.mark.slow_cases
@pytest.mark.parametrize("method", METHODS)
async def test_cancellation_releases_a_waiting_thread(notes, method):
    started, ended = threading.Event(), threading.Event()

    def wait(self, requests, context):
        context.add_callback((cancelled := threading.Event()).set)
        started.set()
        if method in ("Import", "Edit"):
            with pytest.raises((grpc.RpcError, rpcfw.RpcError)):
                next(requests)
        if cancelled.wait(60) and not context.is_active():
            ended.set()

    servicer = type("Notes", (notes.stubs.NotesServicer,), {method: wait})()
    async with (
        serve(notes, servicer) as server,
        grpc.aio.insecure_channel(f"127.0.0.1:{server.endpoint.port}") as channel,
    ):
        pending = getattr(notes.stubs.NotesStub(channel), method)(
            None if method in ("Import", "Edit") else notes.Note()
        )
        assert await asyncio.to_thread(started.wait, 30)
        pending.cancel()
        assert await asyncio.to_thread(ended.wait, 30)


def test_errors_are_reported_at_startup(notes):
    base = notes.stubs.NotesServicer
    for arguments, message in [
        ((base, notes.pb2), r"pass NotesServicer\(\)"),
        ((base(), notes.stubs), "ends in _pb2"),
        ((base(), notes.pb2, "Nots"), "no service 'Nots'.*'Notes'"),
        ((object(), notes.pb2), "object.Get is missing"),
    ]:
        with pytest.raises(rpcfw.InterfaceError, match=message):
            from_servicer(*arguments)


async def test_another_task_can_abort_and_a_blocking_handler_can_amend_its_status(notes):
    class Notes(notes.stubs.NotesServicer):
        async def List(self, request, context):
            async def watch():
                await context.abort(grpc.StatusCode.ABORTED, "public")

            await asyncio.gather(watch(), asyncio.Event().wait(), return_exceptions=True)

        def Get(self, request, context):
            try:
                context.abort(grpc.StatusCode.ABORTED, "private")
            finally:
                context.set_details("public")

    async with serve(notes, Notes()) as server, rpcfw.connect(server.endpoint) as client:
        for method in ("Get", "List"):
            with pytest.raises(rpcfw.RpcError, match="ABORTED: public"):
                await call(notes, client, method, "")


@pytest.mark.slow_cases
@pytest.mark.parametrize("method", ["Get", "List"])
async def test_a_reused_message_does_not_reach_another_caller(notes, method):
    together = asyncio.Barrier(3)

    class Notes(notes.stubs.NotesServicer):
        note = notes.Note()

        @rpcfw.guard(lambda self: self.note is not None)
        async def Get(self, request, context):
            await together.wait()
            self.note.name = request.name
            return self.note

        async def List(self, request, context):
            yield await self.Get(request, context)

    async with serve(notes, Notes()) as server, rpcfw.connect(server.endpoint) as client:
        replies = await asyncio.gather(*(call(notes, client, method, name) for name in "abc"))
    assert [reply.name for (reply,) in replies] == [*"abc"]


def test_a_replicated_service_rejects_messages(notes):
    @rpcfw.service
    class Notes:
        async def add(self, note: list[notes.Note]) -> None:
            pass

    with pytest.raises(rpcfw.InterfaceError, match="contains a _pb2 message"):
        rpcfw.raft.replicated(Notes)


@pytest.mark.slow_cases
@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
@pytest.mark.parametrize("use", ["headers", "trailers", "code"])
async def test_a_replay_has_the_metadata_of_the_first_reply(notes, scheme, use):
    async with (
        serve(notes, servicer_of(notes, "generators"), middleware=[one_tenant_cache()]) as server,
        rpcfw.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}") as client,
    ):
        for _ in range(2):
            stub = client.stub(interface_of(notes.pb2))
            stub = rpcfw.with_options(stub, metadata={":key": "k"}, reply_metadata=(found := {}))
            with contextlib.suppress(rpcfw.RpcError):
                await stub.Get(notes.Note(name=use))
            assert [(key, each) for key in dict(PAIRS) for each in rpcfw.metadata_values(key, found)] == [
                *PAIRS
            ]


async def test_a_blocking_abort_raises_the_exception_that_interceptors_expect(notes, caplog):
    class Notes(notes.stubs.NotesServicer):
        def Get(self, request, context):
            try:
                context.abort(grpc.StatusCode.NOT_FOUND, "gone")
            except Exception as error:
                raised.append(type(error))
                raise

    raised = []
    async with serve(notes, Notes()) as server, rpcfw.connect(server.endpoint) as client:
        with pytest.raises(rpcfw.RpcError, match="NOT_FOUND"):
            await call(notes, client, "Get", "")
    assert (raised, "raised an exception" in caplog.text) == ([Exception], False)


@pytest.mark.parametrize("style", ["generators", "blocking"])
async def test_a_key_keeps_an_error_of_the_method_but_not_of_an_interceptor(notes, style):
    class Once(Deny):
        def intercept_service(self, continuation, details):
            seen.append(handler := continuation(details))
            assert isinstance(handler.unary_unary.__self__, notes.stubs.NotesServicer)

            def elsewhere(request, context):  # with a wrapped context, and without context variables
                return contextvars.Context().run(handler.unary_unary, request, mock.Mock(wraps=context))

            if seen[1:]:
                return grpc.unary_unary_rpc_method_handler(elsewhere)
            return super().intercept_service(continuation, details)

    seen, cache = [], IdempotencyCache(store=MemoryIdempotencyStore(), scope=lambda call: "")
    async with (
        serve(notes, servicer_of(notes, style), [Once()], middleware=[cache]) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        stub = rpcfw.with_options(client.stub(interface_of(notes.pb2)), metadata={":key": "k"})
        for code in ("PERMISSION_DENIED", "NOT_FOUND", "NOT_FOUND"):
            with pytest.raises(rpcfw.RpcError, match=code):
                await stub.Get(notes.Note(name="code"))
    assert len(seen) == 2


async def test_reflection_describes_an_imported_message_that_no_service_uses(notes):
    async with (
        serve(notes, servicer_of(notes, "generators")) as server,
        grpc.aio.insecure_channel(f"127.0.0.1:{server.endpoint.port}") as channel,
    ):
        request = reflection_pb2.ServerReflectionRequest(file_containing_symbol="google.rpc.Status")
        call = reflection_pb2_grpc.ServerReflectionStub(channel).ServerReflectionInfo([request])
        assert (await call.read()).file_descriptor_response.file_descriptor_proto
