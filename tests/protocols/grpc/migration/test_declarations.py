"""Guards, validators and tools behave on a grpcio servicer as they do on an rpcfw service."""

import asyncio
import inspect
import threading
from typing import Annotated

import grpc
import pydantic
import pytest

import rpcfw
from rpcfw.grpc import Grpc, from_servicer
from rpcfw.mcp import Mcp, tool
from tests.protocols.http.raw import serving
from tests.protocols.mcp.raw import message, tool_call
from tests.support.one_tenant import one_tenant_cache


async def call_each_kind(notes, server):
    async with grpc.aio.insecure_channel(f"127.0.0.1:{server.endpoint.port}") as channel:
        stub, note = notes.stubs.NotesStub(channel), notes.Note()
        await stub.Get(note, timeout=60)
        await stub.Import([note], timeout=60)
        assert [each async for each in stub.List(note, timeout=60)] == [note]


async def test_sync_methods_and_interceptors_run_in_the_thread_of_a_sync_guard(notes):
    local, seen = threading.local(), []

    def transaction():
        local.is_open = True
        yield
        del local.is_open

    class Interceptor(grpc.ServerInterceptor):
        def intercept_service(self, continuation, details):
            seen.append(vars(local).get("is_open"))
            return continuation(details)

    @rpcfw.guard(transaction)
    class Notes(notes.stubs.NotesServicer):
        def Get(self, request, context):
            seen.append(vars(local).get("is_open"))
            return request

        def List(self, request, context):
            yield self.Get(request, context)

        def Import(self, requests, context):
            return self.Get([*requests].pop(), context)

    service = from_servicer(Notes(), notes.pb2, interceptors=[Interceptor()])
    async with rpcfw.serve(service, protocols=[Grpc()], limits=rpcfw.Limits(threads=1)) as server:
        await asyncio.gather(call_each_kind(notes, server), call_each_kind(notes, server))
    assert seen == [True] * 12


async def test_a_rejected_replay_receives_no_stored_metadata(notes):
    async def has_key(call: rpcfw.Call) -> bool:
        return "x-key" in call.metadata

    class Notes(notes.stubs.NotesServicer):
        @rpcfw.guard(has_key)
        async def Get(self, request, context):
            await context.send_initial_metadata([("x-session", "secret")])
            context.set_trailing_metadata([("x-url", "secret")])
            return request

    service, key = from_servicer(Notes(), notes.pb2), ("idempotency-key", "1")
    async with (
        rpcfw.serve(service, protocols=[Grpc()], middleware=[one_tenant_cache()]) as server,
        grpc.aio.insecure_channel(f"127.0.0.1:{server.endpoint.port}") as channel,
    ):
        for has_access in (True, False, True):
            call = notes.stubs.NotesStub(channel).Get(
                notes.Note(), metadata=[key, *[("x-key", "1")] * has_access]
            )
            assert await call.code() == (
                grpc.StatusCode.OK if has_access else grpc.StatusCode.PERMISSION_DENIED
            )
            pairs = [*await call.initial_metadata(), *await call.trailing_metadata()]
            assert [name for name, value in pairs if value == "secret"] == ["x-session", "x-url"] * has_access


@pytest.mark.slow_cases
@pytest.mark.parametrize("form", ["module", "local", "inherited"])
async def test_the_validator_of_a_request_runs_once(notes, form):
    seen = []

    def has_name(note):
        seen.append(note.name)
        if not note.name:
            raise ValueError("no name")
        return note

    names = {
        "base": notes.stubs.NotesServicer,
        "Valid": Annotated[notes.Note, pydantic.AfterValidator(has_name)],
    }
    source = "class Notes(base):\n async def Get(self, note: Valid, context): return note\n"
    exec(source + "class Derived(Notes): ...", names)
    cls = names["Derived" if form == "inherited" else "Notes"]
    cls.__qualname__ = "create.<locals>.Notes" if form == "local" else cls.__qualname__
    async with serving(from_servicer(cls(), notes.pb2)) as site:
        for name, status in (("a", 200), ("", 400)):
            assert (await site.ask("/notes.Notes/Get", {"request": {"name": name}})).status == status
    assert seen[:2] == ["a", ""]


async def test_a_tool_has_the_docstring_of_the_marked_definition(notes):
    class Notes(notes.stubs.NotesServicer):
        @tool
        async def Get(self, request, context):
            """Of the servicer."""

    @rpcfw.service
    class Interface:
        @tool
        async def first(self) -> None:
            """Of the interface."""

        async def second(self) -> None:
            """Unmarked."""

    class Implementation(Interface):
        async def first(self) -> None:
            """Unmarked."""

        @tool
        async def second(self) -> None:
            """Of the implementation."""

    async with serving(from_servicer(Notes(), notes.pb2), Implementation(), protocols=[Mcp()]) as site:
        tools = (await site.ask(*message("tools/list"))).json()["result"]["tools"]
    assert [each["description"] for each in tools] == [
        "Of the servicer.",
        "Of the interface.",
        "Of the implementation.",
    ]


@pytest.mark.parametrize("is_sync", [False, True])
@pytest.mark.parametrize("name", ["Get", "List"])
async def test_only_a_rejection_by_an_interceptor_makes_an_mcp_client_authenticate(notes, name, is_sync):
    def check(request, context):
        if not request.name:
            context.abort(grpc.StatusCode.UNAUTHENTICATED, "invalid token")
        return request

    def choose(handler, details):
        seen, written = handler.unary_unary or handler.unary_stream, getattr(servicer, name)
        for is_kind in (inspect.iscoroutinefunction, inspect.isasyncgenfunction, inspect.isgeneratorfunction):
            assert is_kind(seen) == is_kind(written)
        if "authorization" in dict(details.invocation_metadata):
            return handler
        return grpc.unary_unary_rpc_method_handler(lambda _, context: check(notes.Note(), context))

    class Blocking(notes.stubs.NotesServicer):
        @tool
        def Get(self, request, context):
            return check(request, context)

        @tool
        def List(self, request, context):
            yield check(request, context)

        def intercept_service(self, continuation, details):
            return choose(continuation(details), details)

    class Async(notes.stubs.NotesServicer):
        @tool
        async def Get(self, request, context):
            return check(request, context)

        @tool
        async def List(self, request, context):
            yield check(request, context)

        async def intercept_service(self, continuation, details):
            return choose(await continuation(details), details)

    servicer, token = Blocking() if is_sync else Async(), {"authorization": "Bearer secret"}
    async with serving(from_servicer(servicer, notes.pb2, interceptors=[servicer]), http=Mcp()) as site:
        rejected = await site.ask(*tool_call(name, {"request": {"name": "a"}}))
        failed = await site.ask(*tool_call(name, {"request": {}}, token))
        served = await site.ask(*tool_call(name, {"request": {"name": "a"}}, token))
    assert (rejected.status, rejected.headers.get("www-authenticate")) == (401, "Bearer")
    assert (failed.status, failed.json()["result"]["isError"]) == (200, True)
    assert "structuredContent" in served.json()["result"]


async def test_an_interceptor_cannot_make_an_mcp_client_repeat_another_tool(notes):
    class Notes(notes.stubs.NotesServicer):
        async def Get(self, request, context): ...

        async def intercept_service(self, continuation, details):
            async def deny(request, context):
                await context.abort(grpc.StatusCode.UNAUTHENTICATED, "invalid token")

            return grpc.unary_unary_rpc_method_handler(deny)

    inner = from_servicer(servicer := Notes(), notes.pb2, interceptors=[servicer])

    @rpcfw.service
    class Shop:
        @tool
        async def buy(self) -> None:
            await inner.Get(notes.Note())

    async with serving(Shop(), inner, http=Mcp()) as site:
        response = await site.ask(*tool_call("buy"))
    assert (response.status, "invalid token" in str(response.json()["result"])) == (200, True)


def test_an_unresolved_request_annotation_is_reported(notes):
    class Notes(notes.stubs.NotesServicer):
        async def Get(self, request: "local_pb2.Note", context): ...  # noqa: F821

    with pytest.raises(
        rpcfw.InterfaceError, match=r"cannot enforce the annotation of 'request'.*'local_pb2'"
    ):
        rpcfw.serve(from_servicer(Notes(), notes.pb2))
