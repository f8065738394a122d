"""`after_reply` and `wait_for_shutdown`, over all protocols and under ASGI."""

import asyncio
import contextlib
import contextvars
import functools
import gc
import socket
import threading
from collections.abc import AsyncIterator

import httpx
import pytest
import uvicorn
from fastapi import FastAPI

import rpcfw
import rpcfw.http
from rpcfw.middleware import IdempotencyCache
from rpcfw.transport import default_transports
from tests.protocols.callers import CALLERS
from tests.support.virtual_time import now, virtual_time

TRANSPORTS = default_transports()
tenant = contextvars.ContextVar("tenant", default="")


async def transaction(call: rpcfw.Call):
    yield
    if call.arguments == (True,):
        raise OSError("the commit failed")


@rpcfw.service
class Jobs:
    def __init__(self, *work):
        self.work, self.log = work, []

    def _schedule(self):
        for work in self.work:
            rpcfw.after_reply(work)

    async def at_once(self) -> int:
        self._schedule()
        return 1

    async def later(self) -> int:
        tenant.set("acme")
        self._schedule()
        await asyncio.sleep(0.001)
        self.log.append("returned")
        return 1

    @rpcfw.in_thread
    def blocking(self) -> int:
        self._schedule()
        return 1

    async def large(self) -> str:
        self._schedule()
        return "x" * 300_000

    async def stream(self) -> AsyncIterator[int]:
        self._schedule()
        yield 1
        await asyncio.sleep(0.001)
        self.log.append("returned")

    async def commit(self, fails: bool, _: None = rpcfw.Depends(transaction)) -> None:
        self._schedule()

    async def slow(self) -> None:
        self._schedule()
        await asyncio.sleep(5)

    async def outlive(self) -> None:
        async def schedule():
            await asyncio.sleep(0.001)
            self._schedule()

        self.task = asyncio.create_task(schedule())

    async def ping(self) -> None:
        self.log.append(("ping", rpcfw.current_call().remaining_s(asyncio.get_running_loop())))

    async def subscribe(self) -> AsyncIterator[str]:
        self.log.append("subscribed")
        yield "hello"
        await rpcfw.wait_for_shutdown()
        yield "goodbye"


def recording():
    async def work():
        await asyncio.sleep(0)
        jobs.log.append("work")

    return (jobs := Jobs(work))


@contextlib.asynccontextmanager
async def running(jobs, **options):
    server = rpcfw.serve(jobs, listen="mem://jobs", transports=TRANSPORTS, **options)
    async with server, rpcfw.connect(server.endpoint, transports=TRANSPORTS) as client:
        yield server, client.stub(Jobs)


@contextlib.asynccontextmanager
async def calling(jobs, protocol):
    """Yield a server and a function that calls a method by name."""
    protocols = [CALLERS[protocol].protocol()] if protocol in CALLERS else []
    async with running(jobs, protocols=protocols) as (server, stub):
        if protocols:
            async with CALLERS[protocol](server.endpoint, transports=TRANSPORTS) as caller:
                yield server, lambda name: caller.call((Jobs, name))
            return

        async def call(name):
            result = getattr(stub, name)()
            return [item async for item in result] if hasattr(result, "__aiter__") else await result

        yield server, call


@pytest.mark.slow_cases
@pytest.mark.parametrize("protocol", ["native", *CALLERS])
@pytest.mark.parametrize("name", ["at_once", "later", "blocking", "large", "stream"])
async def test_work_runs_once_after_each_call(protocol, name):
    async with calling(jobs := recording(), protocol) as (_, call):
        await call(name)
        await call(name)
    assert jobs.log.count("work") == 2
    assert jobs.log[0] == ("returned" if name in ("later", "stream") else "work")


async def test_a_task_that_outlives_its_call_starts_work_at_once():
    async with running(jobs := recording()) as (_, stub):
        await stub.outlive()
        await jobs.task
    assert jobs.log == ["work"]


@virtual_time
async def test_work_is_dropped_if_the_commit_fails_or_the_call_times_out():
    async with running(jobs := recording()) as (_, stub):
        with pytest.raises(rpcfw.RpcError, match="OSError"):
            await stub.commit(True)
        with pytest.raises(rpcfw.RpcError, match="DEADLINE"):
            await rpcfw.with_options(stub, timeout_s=1).slow()
        await asyncio.sleep(10)
        assert jobs.log == []
        await stub.commit(False)
    assert jobs.log == ["work"]


@virtual_time
async def test_work_runs_if_the_idempotency_cache_completes_a_call_that_lost_its_connection():
    async with running(jobs := recording(), middleware=[IdempotencyCache()]) as (server, _):
        async with rpcfw.connect(
            server.endpoint, transports=TRANSPORTS, middleware=[rpcfw.middleware.IdempotencyKeys()]
        ) as client:
            call = asyncio.ensure_future(client.stub(Jobs).slow())
            await asyncio.sleep(1)
            for connection in list(server._connections):
                connection.session.link.abort()
            await asyncio.gather(call, return_exceptions=True)
        await asyncio.sleep(10)
    assert jobs.log == ["work"]


@pytest.mark.slow
@virtual_time
async def test_work_keeps_context_variables_but_not_the_deadline_or_the_connection():
    async def work():
        await asyncio.sleep(3)
        gc.collect()
        with pytest.raises(LookupError):
            rpcfw.current_call()
        jobs.log.append(tenant.get())

    async with running(jobs := Jobs(work)) as (_, stub):
        await rpcfw.with_options(stub, timeout_s=1).later()
        assert jobs.log == ["returned"]
    assert jobs.log == ["returned", "acme"]


@virtual_time
async def test_a_stub_method_is_called_on_the_loop_with_its_own_timeout():
    async with running(jobs := Jobs()) as (_, stub):
        jobs.work = [stub.ping]
        await rpcfw.with_options(stub, timeout_s=1).at_once()
        await asyncio.sleep(1)
    assert jobs.log[0][1] > 1


@virtual_time
async def test_shutdown_waits_for_nested_work_before_the_lifespan_exits():
    async def second(word, *, function):
        await asyncio.sleep(2)
        jobs.log.append(word + function)

    async def first():
        await rpcfw.wait_for_shutdown()
        await asyncio.sleep(2)
        rpcfw.after_reply(second, "sec", function="ond")

    @contextlib.asynccontextmanager
    async def lifespan():
        yield
        jobs.log.append("closed")

    async with running(jobs := Jobs(first), lifespan=lifespan) as (_, stub):
        await stub.at_once()
    assert jobs.log == ["second", "closed"]


@virtual_time
async def test_work_is_cancelled_after_the_grace_period_and_cleans_up_before_the_lifespan_exits(caplog):
    async def endless():
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.5)
            jobs.log.append("cleaned")
            rpcfw.after_reply(endless)

    @contextlib.asynccontextmanager
    async def lifespan():
        yield
        jobs.log.append("closed")

    async with running(jobs := Jobs(endless), lifespan=lifespan) as (_, stub):
        await stub.at_once()
    assert jobs.log == ["cleaned", "closed"]
    assert "endless of Jobs/at_once was cancelled" in caplog.text
    assert "was not started because the server has shut down" in caplog.text


@virtual_time
async def test_work_that_ignores_cancellation_does_not_block_shutdown():
    async def stubborn():
        while not jobs.log:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(1)

    async with running(jobs := Jobs(stubborn)) as (server, stub):
        await stub.at_once()
        await server.drain()
        assert not jobs.log
    jobs.log.append("enough")
    await asyncio.sleep(2)


@virtual_time
async def test_work_can_shut_down_its_own_server():
    async with running(jobs := Jobs(), grace_s=1000) as (server, stub):
        jobs.work = [server.drain]
        assert await stub.at_once() == 1
        await server.wait_closed()
    assert now() < 1000


@pytest.mark.parametrize("error", [ValueError("boom"), SystemExit(3)])
async def test_an_error_is_logged_and_other_work_still_runs(error, caplog):
    def blocking():
        raise error

    async def fail():
        raise error

    jobs = recording()
    jobs.work = [blocking, fail, *jobs.work]
    async with running(jobs) as (_, stub):
        assert await stub.at_once() == 1
    assert jobs.log == ["work"]
    assert [type(record.exc_info[1]).__name__ for record in caplog.records] == [type(error).__name__] * 2


async def test_partials_callable_objects_and_lambdas_are_awaited():
    async def note(word):
        jobs.log.append(word)

    class Callable:
        async def __call__(self):
            await note("b")

    async with running(jobs := Jobs(functools.partial(note, "a"), Callable(), lambda: note("c"))) as (
        _,
        stub,
    ):
        await stub.at_once()
    assert sorted(jobs.log) == ["a", "b", "c"]


async def test_blocking_work_delays_neither_the_loop_nor_blocking_handlers():
    release = threading.Event()
    jobs = Jobs(lambda: jobs.log.append(release.wait(30)))
    async with running(jobs, limits=rpcfw.Limits(threads=1)) as (_, stub):
        for _ in range(3):
            await stub.blocking()
        release.set()
    assert jobs.log == [True] * 3


@pytest.mark.slow_cases
@pytest.mark.parametrize("protocol", ["native", *CALLERS])
@pytest.mark.parametrize("name", ["at_once", "later"])
@pytest.mark.both_loops
async def test_the_reply_is_written_before_work_can_block_the_loop(protocol, name):
    async def work():
        jobs.log.append(replied.wait(10))

    async def call():
        if protocol in CALLERS:
            async with CALLERS[protocol](server.endpoint) as caller:
                await caller.call((Jobs, name))
        else:
            async with rpcfw.connect(server.endpoint) as client:
                await getattr(client.stub(Jobs), name)()
        replied.set()

    replied, protocols = threading.Event(), [caller.protocol() for caller in CALLERS.values()]
    async with rpcfw.serve(jobs := Jobs(work), protocols=protocols) as server:
        await asyncio.to_thread(asyncio.run, call())
    assert jobs.log[-1] is True


async def test_misuse_is_explained():
    async def items():
        yield 1

    with pytest.raises(TypeError, match=r"use after_reply\(send, order\)"):
        rpcfw.after_reply(asyncio.sleep(0))
    with pytest.raises(TypeError, match="generator function"):
        rpcfw.after_reply(items)
    with pytest.raises(LookupError, match="after_reply"):
        rpcfw.after_reply(print)
    with pytest.raises(LookupError, match="wait_for_shutdown"):
        await rpcfw.wait_for_shutdown()


@pytest.mark.parametrize("protocol", ["native", *CALLERS])
@virtual_time
async def test_a_stream_ends_when_shutdown_begins(protocol):
    async with calling(Jobs(), protocol) as (server, call):
        items = asyncio.ensure_future(call("subscribe"))
        await asyncio.sleep(1)
        assert not items.done()
        draining = asyncio.ensure_future(server.drain(1000))
        assert await items == ["hello", "goodbye"]
    await draining
    assert now() < 1000


async def test_uvicorn_ends_streams_and_waits_for_work_of_a_mounted_application():
    async def work():
        await rpcfw.wait_for_shutdown()
        await asyncio.sleep(0.3)
        jobs.log.append("work")

    rpc = rpcfw.http.asgi(jobs := Jobs(work))
    app = FastAPI(lifespan=rpc.lifespan)
    app.mount("/rpc", rpc)
    server = uvicorn.Server(uvicorn.Config(app, log_config=None, ws="none"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/rpc/Jobs"
        serving = asyncio.create_task(server.serve([listener]))
        async with (
            asyncio.timeout(30),
            httpx.AsyncClient(base_url=url, timeout=30, trust_env=False) as client,
        ):
            await client.post("/blocking")
            async with client.stream("POST", "/subscribe") as response:
                server.should_exit = True
                assert (await response.aread()).endswith(b'{"result":"goodbye"}\n')
            await serving
    assert jobs.log == ["subscribed", "work"]


@pytest.mark.parametrize("method", ["at_once", "later", "blocking", "large", "stream"])
def test_without_a_lifespan_the_asgi_call_awaits_the_work_after_the_response(method, caplog):
    async def work():
        await responded.wait()
        await asyncio.sleep(0.01)
        rpcfw.after_reply(further_work)

    async def further_work():
        await asyncio.sleep(0.01)
        jobs.log.append("work")

    async def send(message):
        if message["type"] == "http.response.body" and not message.get("more_body"):
            responded.set()

    async def call():
        received = asyncio.Queue()
        received.put_nowait({"type": "http.request"})
        scope = {"type": "http", "method": "POST", "path": f"/Jobs/{method}", "headers": []}
        await rpcfw.http.asgi(jobs)(scope, received.get, send)
        assert jobs.log[-1:] == ["work"]

    jobs, responded = Jobs(work), asyncio.Event()
    asyncio.run(asyncio.wait_for(call(), 30))
    assert not caplog.messages


async def test_with_a_lifespan_the_grace_period_limits_the_work_instead(caplog):
    rpc = rpcfw.http.asgi(Jobs(asyncio.Event().wait), grace_s=0.01)
    transport = httpx.ASGITransport(rpc)
    async with rpc.lifespan(), httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        assert (await client.post("/Jobs/at_once")).json() == 1
    assert "was cancelled before it finished" in caplog.text
