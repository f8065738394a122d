"""Cleanup hooks run once and after the last use, and references keep their identity and their errors."""

import asyncio
import contextlib
import dataclasses
import threading
from collections.abc import AsyncIterator
from typing import Any

import pytest

import rpcfw
from rpcfw import Code, Ref, ReferenceLost, RpcError
from rpcfw._server.references.proxies import handle_of
from rpcfw.middleware import IdempotencyCache, IdempotencyKeys, Retry
from tests.references.files import Files, LocalFile, closed_once, connected, stream_of, until
from tests.references.test_lifetime import Node, simulated


@rpcfw.service
class Tool:
    """Each method uses a tool until that tool's `done` is set, even if the call is cancelled."""

    def __init__(self):
        self.log, self.done, self.made = [], threading.Event(), []

    async def make(self) -> Ref["Tool"]:
        self.made.append(Tool())
        return self.made[-1]

    async def use(self) -> None:
        self.log.append("using")
        try:
            await until(self.done.is_set)
        finally:
            await until(self.done.is_set)
            self.log.append("used")

    def use_in_thread(self) -> None:
        self.log.append("using")
        self.done.wait(30)
        self.log.append("used")

    async def argument(self, tools: list[Ref["Tool"]], padding: bytes = b"") -> None:
        await tools[0].use()

    def argument_in_thread(self, tool: Ref["Tool"]) -> None:
        tool.use_in_thread()

    @rpcfw.method(oneway=True)
    async def one_way(self, tool: Ref["Tool"]) -> None:
        await tool.use()

    async def item(self, tools: AsyncIterator[Ref["Tool"]]) -> None:
        await [tool async for tool in tools].pop().use()

    async def stream(self, tool: Ref["Tool"]) -> AsyncIterator[None]:
        yield await tool.use()

    @rpcfw.on_release
    async def close(self):
        self.log.append("closed")


async def read_all(items):
    return [item async for item in items]


async def on_another_reference(stub, tool):
    await (await stub.make()).argument([tool])


def shielding(handler):
    async def run(call):
        return await asyncio.shield(handler(call))

    return run


USES = {
    "target": lambda stub, tool: tool.use(),
    "target in a thread": lambda stub, tool: tool.use_in_thread(),
    "argument": lambda stub, tool: stub.argument([tool]),
    "large request": lambda stub, tool: stub.argument([tool], bytes(300_000)),
    "argument in a thread": lambda stub, tool: stub.argument_in_thread(tool),
    "one-way": lambda stub, tool: stub.one_way(tool),
    "item": lambda stub, tool: stub.item(stream_of([tool, tool])),
    "stream": lambda stub, tool: read_all(stub.stream(tool)),
    "another reference": on_another_reference,
}
MIDDLEWARE = {"none": list, "cache": lambda: [IdempotencyCache()], "shield": lambda: [shielding]}


@pytest.mark.slow_cases
@pytest.mark.parametrize("ending", ["result", "cancelled", "lost"])
@pytest.mark.parametrize("middleware", MIDDLEWARE)
@pytest.mark.parametrize("use", USES)
async def test_the_hook_runs_once_after_the_last_use(use, middleware, ending):
    keys = [IdempotencyKeys()] if middleware == "cache" else []
    async with (
        rpcfw.serve(owner := Tool(), middleware=MIDDLEWARE[middleware]()) as server,
        rpcfw.connect(server.endpoint, middleware=keys, retry=None) as client,
    ):
        stub = client.stub(Tool)
        proxy, marker = await stub.make(), await stub.make()
        call, tool = asyncio.ensure_future(USES[use](stub, proxy)), owner.made[0]
        await until(lambda: tool.log)
        if ending == "lost":
            handle_of(proxy).holder._session.abort("lost")
        elif ending == "cancelled":
            call.cancel()
        rpcfw.release(proxy)
        rpcfw.release(marker)
        await closed_once(owner.made[1])
        tool.done.set()
        await asyncio.gather(call, return_exceptions=True)
        await until(lambda: len(tool.log) == 3)
    assert tool.log == ["using", "used", "closed"]


async def test_a_stream_cannot_keep_more_objects_than_the_limit():
    async def opened():
        for _ in range(4):
            async with await stub.open() as file:
                yield file
            await until(lambda: not server.references)

    async with connected(limits=rpcfw.Limits(max_references=3)) as (files, stub, server):
        await stub.keep_stream(stream_of([await stub.open()] * 10))
        with pytest.raises(RpcError, match="max_references"):
            await stub.keep_stream(opened())
        await closed_once(*files.opened)


@pytest.mark.parametrize("iterations", range(6))
@simulated
async def test_an_object_that_is_passed_again_is_not_cleaned_up_while_in_use(simulation, iterations):
    class SlowToClose(LocalFile):
        async def close(self):
            self.log.append("closing")
            await asyncio.sleep(1.0)
            self.log.append("closed")

    class Reopening(Files):
        async def take(self):
            (table,) = node.server._references.tables
            table._withdraw(list(table.exports))
            for _ in range(iterations):
                await asyncio.sleep(0)
            shared.log.append("passed")
            return shared

    node, shared = Node(simulation), SlowToClose()
    node.files = Reopening(make=lambda _: shared)
    async with node.stub() as stub:
        async with await stub.open(), await stub.take() as file:
            await file.append("used")
        await asyncio.sleep(5.0)
    assert shared.log[:-3] in (["passed"], ["closing", "passed", "closed"])
    assert shared.log[-3:] == ["used", "closing", "closed"]


@pytest.mark.parametrize("target", ["stub", "proxy"])
@pytest.mark.parametrize("use", ["argument", "stream"])
@simulated
async def test_the_hook_does_not_run_before_a_retry(simulation, use, target):
    def reject_first(handler):
        async def run(call):
            if call.method.name == use and not tool.log:
                tool.log.append("rejected")
                raise RpcError(Code.UNAVAILABLE, "try again", {"retry_after_s": 0.5})
            return await handler(call)

        return run

    node, tool = Node(simulation, middleware=[reject_first]), Tool()
    node.files = Tool()
    tool.done.set()
    async with rpcfw.connect(node.url, middleware=[Retry()]) as client:
        stub = client.stub(Tool)
        await USES[use](stub if target == "stub" else await stub.make(), tool)
    assert tool.log == ["rejected", "using", "used", "closed"]


# Identity


@pytest.mark.parametrize("cluster", [None, rpcfw.ClusterOptions()], ids=["channel", "cluster"])
@simulated
async def test_references_keep_their_identity_in_a_pool(simulation, cluster):
    node, local = Node(simulation), LocalFile()
    async with node.stub(options=rpcfw.ConnectionOptions(pool_size=3), cluster=cluster) as stub:
        for _ in range(2):
            files = await asyncio.gather(*(stub.open() for _ in range(4)))
            await asyncio.gather(*map(stub.keep, files), stub.keep_stream(stream_of(files)))
            assert set(node.files.kept) == set(node.files.opened)
            for _ in range(3):
                await stub.keep(local)
            assert len(set(node.files.kept[-3:])) == 1
            assert [await stub.take() for _ in range(3)] == [local] * 3
            assert node.server.connections == 3
            handle_of(files[0]).holder._session.abort("lost")
            await asyncio.sleep(5.0)


@pytest.mark.parametrize("side", ["server", "client"])
@simulated
async def test_a_connection_is_not_replaced_while_a_call_may_return_a_reference(simulation, side):
    node = Node(simulation, limits=rpcfw.Limits(max_age_s=2.0 if side == "server" else None))
    async with node.stub(
        options=rpcfw.ConnectionOptions(max_age_s=2.0 if side == "client" else None)
    ) as stub:
        await stub.keep(await stub.open_late(5.0))
        assert node.files.kept == node.files.opened


async def test_forwarded_proxies_are_equal_if_they_refer_to_one_object():
    async with connected() as (a, stub_a, _), connected() as (b, stub_b, _), connected() as (files, stub, _):
        a.kept, b.kept = [LocalFile(), *[LocalFile()] * 2], [LocalFile()]
        for source in (stub_a, stub_a, stub_a, stub_b):
            await stub.keep(await source.take())
        await stub.keep(LocalFile())
        assert files.kept[0] == files.kept[1]
        assert len(set(files.kept)) == 4


CALLS = {
    "unary": lambda file: file.wait(),
    "upload": lambda file: file.total(endless()),
    "stream": lambda file: read_all(file.double(endless())),
}


async def endless():
    yield 1
    await asyncio.Event().wait()


@pytest.mark.slow_cases
@pytest.mark.parametrize("hops", [0, 1, 2])
@pytest.mark.parametrize("ending", ["released", "lost", "lost during the call"])
@pytest.mark.parametrize("kind", CALLS)
@simulated
async def test_a_forwarded_reference_is_lost_like_any_other(simulation, kind, ending, hops):
    async with contextlib.AsyncExitStack() as stack:
        stub = await stack.enter_async_context(Node(simulation, "hidden").stub())
        first = file = await stub.open()
        for _ in range(hops):
            gateway, stub, _ = await stack.enter_async_context(connected())
            gateway.kept.append(file)
            file = await stub.take()
        call = asyncio.ensure_future(CALLS[kind](file))
        if is_running := ending == "lost during the call":
            await asyncio.sleep(1.0)
        if ending == "released":
            rpcfw.release(first)
        else:
            handle_of(first).holder._session.abort("lost")
        with pytest.raises(ReferenceLost) as caught:
            await call
        assert caught.value.executed is (None if is_running else False)
        assert not hops or "hidden" not in str(caught.value)


async def test_a_reference_is_not_lost_if_its_method_uses_a_lost_one():
    class Wrapper(LocalFile):
        async def read(self):
            return await files.kept[0].read()

    async with connected(Files(make=Wrapper)) as (files, stub, _), connected() as (_, other, _):
        async with await other.open() as forwarded:
            await stub.keep(forwarded)
        with pytest.raises(RpcError) as caught:
            await (await stub.open()).read()
        assert (type(caught.value), caught.value.code) == (RpcError, Code.FAILED_PRECONDITION)


# Objects in a result


@rpcfw.service
@dataclasses.dataclass
class Job:
    name: str
    closed: int = 0

    async def run(self) -> None: ...

    @rpcfw.on_release
    async def close(self):
        self.closed += 1


class Delegate:
    def __init__(self, job):
        self.job = job

    def __getattr__(self, name):
        return getattr(self.job, name)

    @rpcfw.on_release
    async def close(self):
        await self.job.close()


@dataclasses.dataclass
class Summary:
    name: str


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("declared", [Summary, Any])
@pytest.mark.parametrize(
    "wrap", [lambda job: [job], lambda job: {0: job}.values(), lambda job: [Delegate(job)]]
)
async def test_only_objects_in_the_place_of_a_reference_are_cleaned_up(wrap, declared, fails):
    async def commit():
        yield
        if fails:
            raise RpcError(Code.ABORTED, "conflict")

    @rpcfw.service
    class Jobs:
        async def take(self, _=rpcfw.Depends(commit)) -> tuple[list[Ref[Job]], declared]:
            return wrap(taken), queued

    taken, queued = Job("taken"), Job("queued")
    async with rpcfw.serve(Jobs()) as server, rpcfw.connect(server.endpoint) as client:
        with pytest.raises(RpcError, match="conflict") if fails else contextlib.nullcontext():
            await client.stub(Jobs).take()
    assert (taken.closed, queued.closed) == (1, 0)


@pytest.mark.parametrize("is_stream", [False, True])
async def test_a_wrapper_from_a_middleware_takes_over_the_cleanup(is_stream):
    def wrapping(handler):
        async def run(call):
            result = await handler(call)
            return (Delegate(each) async for each in result) if is_stream else Delegate(result)

        return run

    @rpcfw.service
    class Jobs:
        async def take(self) -> Ref[Job]:
            return job

        async def stream(self) -> AsyncIterator[Ref[Job]]:
            yield job

    job = Job("a")
    async with rpcfw.serve(Jobs(), middleware=[wrapping]) as server, rpcfw.connect(server.endpoint) as client:
        await (read_all(client.stub(Jobs).stream()) if is_stream else client.stub(Jobs).take())
    assert job.closed == 1
