"""Calls on references and callbacks."""

import asyncio
import contextvars
import gc
import threading
import weakref
from typing import Protocol

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import rpcfw
from rpcfw import Code, Ref, RpcError
from rpcfw.telemetry import Tracing
from tests.references.files import (
    File,
    Files,
    Folder,
    LocalFile,
    Locked,
    closed_once,
    connected,
    stream_of,
    until,
)

pytestmark = pytest.mark.both_loops
LARGE = 2_000_000


@pytest.fixture(params=["reference", "callback"])
async def pair(request):
    """An object and a list that contains its only proxy."""
    async with connected() as (files, stub, _):
        if request.param == "reference":
            files.kept.append(await stub.open("local"))
            yield files.opened[0], files.kept
        else:
            await stub.keep(local := LocalFile())
            yield local, files.kept


@pytest.mark.slow_cases
async def test_every_call_kind_works(pair):
    local, (proxy,) = pair
    assert await proxy.read() == "local"
    assert await proxy.echo(b"x" * LARGE) == b"x" * LARGE
    assert [number async for number in proxy.count(20_000)] == list(range(20_000))
    assert await proxy.total(stream_of(range(100))) == 4950
    assert [number async for number in proxy.double(stream_of([1, 2]))] == [2, 4]
    await proxy.append("line")
    await proxy.read()
    assert local.log == ["line"]


async def test_declared_errors_keep_their_type(pair):
    with pytest.raises(Locked) as caught:
        await pair[1][0].lock()
    assert caught.value.by == "local"


async def test_a_deadline_cancels_the_method(pair):
    local, (proxy,) = pair
    await proxy.read()
    with pytest.raises(RpcError) as caught:
        await rpcfw.with_options(proxy, timeout_s=0.02).wait()
    assert caught.value.code is Code.DEADLINE_EXCEEDED
    await proxy.read()
    await until(lambda: local.log in ([], ["waiting", "cancelled"]))


async def test_cancelling_the_caller_cancels_the_method(pair):
    local, (proxy,) = pair
    call = asyncio.ensure_future(proxy.wait())
    await until(lambda: local.log)
    call.cancel()
    await until(lambda: len(local.log) == 2)
    assert local.log == ["waiting", "cancelled"]


async def test_a_release_waits_for_calls_in_progress(pair):
    local, (proxy,) = pair
    async with proxy:
        call = asyncio.ensure_future(proxy.wait())
        await until(lambda: local.log)
    with pytest.raises(rpcfw.ReferenceLost, match="has been released"):
        await proxy.read()
    await asyncio.sleep(0.01)
    assert local.log == ["waiting"]
    local.proceed.set()
    assert await call == "local"
    await closed_once(local)


async def test_proxies_of_one_object_are_equal_and_released_separately(pair):
    local, (proxy,) = pair
    other = await proxy.same()
    assert len({proxy, other}) == 1
    rpcfw.release(proxy)
    rpcfw.release(proxy)
    assert [await other.read(), await other.read(), local.log] == ["local", "local", []]
    del other
    await closed_once(local)


@pytest.mark.slow_cases
@pytest.mark.parametrize("outcome", ["result", "error", "timeout", "cancel", "stream", "unread stream"])
async def test_dropping_a_proxy_releases_it_without_the_cycle_collector(pair, outcome):
    async def use(proxy):
        match outcome:
            case "result":
                await proxy.read()
            case "error":
                await proxy.lock()
            case "timeout":
                await rpcfw.with_options(proxy, timeout_s=0.01).wait()
            case "cancel":
                await asyncio.wait_for(proxy.wait(), 0.01)
            case "stream":
                assert [number async for number in proxy.count(2)] == [0, 1]
            case _:
                assert await anext(proxy.count(1_000_000)) == 0

    local, proxies = pair
    gc.disable()
    try:
        try:  # noqa: SIM105  # `suppress` would keep the traceback
            await use(proxies.pop())
        except Locked, RpcError, TimeoutError:
            pass
        await closed_once(local)
    finally:
        gc.enable()


async def test_a_released_object_is_freed():
    async with connected() as (files, stub, server):
        await (await stub.open()).read()
        freed = weakref.ref(files.opened.pop())
        await until(lambda: freed() is None)
        assert server.references == 0


async def test_a_proxy_can_be_dropped_in_another_thread(pair):
    local, proxies = pair
    await asyncio.to_thread(proxies.clear)
    await closed_once(local)


@pytest.mark.sampled
@pytest.mark.parametrize("size", [0, LARGE])
async def test_a_returned_reference_arrives_before_its_release(pair, size):
    local = LocalFile()
    assert (await pair[1][0].give_back(local, bytes(size))).file is local
    await closed_once(local)


@pytest.mark.parametrize("size", [0, LARGE])
async def test_returned_references_in_a_stream_are_the_original_objects(size):
    originals = [LocalFile() for _ in range(4)]
    async with connected() as (_, stub, _):
        await stub.keep_stream(stream_of(originals))
        assert [item.file async for item in stub.take_stream(size)] == originals[::-1]
        await closed_once(*originals)


async def test_an_explicit_release_does_not_overtake_a_large_message():
    async with connected() as (files, stub, _):
        await stub.keep(LocalFile())
        async with await stub.open() as file:
            call = asyncio.ensure_future(stub.keep(file, padding=bytes(3 * LARGE)))
            await asyncio.sleep(0)
        await call
        assert files.kept[1] is files.opened[0]


async def test_pydantic_fields_carry_references_in_both_directions():
    async with connected() as (files, stub, _):
        folder = await stub.open_folder(2)
        assert await folder.files["1"].read() == "1"
        await stub.keep_folder(Folder(files={"yours": folder.files["0"], "mine": LocalFile()}))
        assert files.kept[0] is files.opened[0]
        assert await files.kept[1].read() == "local"


async def test_a_third_party_calls_through_the_intermediary():
    async with connected() as (owner, at_owner, _), connected() as (third, at_third, _):
        await at_third.keep(await at_owner.open())
        assert await third.kept[0].read() == "a"
        assert [number async for number in third.kept[0].double(stream_of([1, 2]))] == [2, 4]
        with pytest.raises(Locked):
            await third.kept[0].lock()
        await at_owner.keep(await at_third.take())
        assert owner.kept == owner.opened
        await closed_once(*owner.opened)


async def test_sync_methods_and_hooks_run_in_threads():
    threads = []

    class Blocking(LocalFile):
        def read(self):
            threads.append(threading.current_thread())
            return "sync"

        def close(self):
            threads.append(threading.current_thread())

    async with connected(Files(make=Blocking)) as (files, stub, _):
        await stub.keep(Blocking())
        assert await files.kept.pop().read() == await (await stub.open()).read() == "sync"
    assert len(threads) == 4
    assert threading.current_thread() not in threads


@pytest.mark.slow
async def test_objects_of_many_classes_share_a_connection():
    def make(name):
        class Local(LocalFile):
            pass

        return Local(name)

    async with connected(Files(make=make)) as (_, stub, _):
        assert len({await file.read() for file in await stub.open_list(260)}) == 260


@rpcfw.service
class Named(Protocol):
    async def title(self) -> str: ...


@rpcfw.service
class Document(File, Named, Protocol):
    pass


@rpcfw.service
class Library:
    async def borrow(self) -> Ref[Document]:
        class Book(LocalFile):
            async def title(self):
                return "title"

        return Book()


async def test_inherited_methods_are_reachable():
    async with rpcfw.serve(Library()) as server, rpcfw.connect(server.endpoint) as client:
        document = await client.stub(Library).borrow()
        assert [await document.read(), await document.title()] == ["local", "title"]


async def test_middleware_wraps_both_ends_of_references_and_callbacks():
    seen = []

    def recorder(name):
        def wrap(handler):
            async def record(call):
                if call.method.name == "read":
                    seen.append(name)
                return await handler(call)

            return record

        return [wrap]

    client = {"middleware": recorder("client"), "callback_middleware": recorder("client callback")}
    server = {"middleware": recorder("server"), "callback_middleware": recorder("server callback")}
    async with connected(client=client, **server) as (files, stub, _):
        await (await stub.open()).read()
        files.proceed.set()
        await stub.read_later(LocalFile())
    assert seen == ["client", "server", "server callback", "client callback"]


async def test_a_callback_belongs_to_the_trace_of_the_call():
    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    client = {"observers": [Tracing(provider)]}
    async with connected(client=client, observers=[Tracing(provider)]) as (files, stub, _):
        files.proceed.set()
        await stub.read_later(LocalFile())
    spans = [span for span in exporter.get_finished_spans() if "read" in span.name]
    assert sorted(span.kind.name for span in spans) == ["CLIENT", "CLIENT", "SERVER", "SERVER"]
    assert len({span.context.trace_id for span in spans}) == 1


async def test_context_variables_do_not_leak_into_callbacks_or_hooks():
    variable, seen = contextvars.ContextVar("variable", default="unset"), []

    class Reporting(LocalFile):
        async def read(self):
            seen.append(variable.get())
            variable.set("method")
            return ""

        async def wait(self):
            variable.set("method")
            await super().wait()

        async def close(self):
            seen.append(variable.get())

    async with connected() as (files, stub, _):
        variable.set("caller")
        await stub.keep(local := Reporting())
        for _ in range(2):
            await files.kept[0].read()
        call = asyncio.ensure_future(files.kept[0].wait())
        await until(lambda: local.log)
    await asyncio.gather(call, return_exceptions=True)
    assert seen == ["unset"] * 3
