"""`wait_started` and `mark_started`, over all protocols."""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Iterator

import pytest

import rpcfw
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.middleware import Retry
from rpcfw.transport import default_transports
from tests.protocols.http.raw import request, serving
from tests.support.virtual_time import virtual_time

TRANSPORTS = default_transports()
both = pytest.mark.parametrize("scheme", ["tcp", "grpc"])


class Banned(rpcfw.ServiceError):
    pass


@rpcfw.service
class Feed:
    def __init__(self):
        self.queues, self.attempts, self.left = [], 0, asyncio.Event()

    @rpcfw.method(idempotent=True, raises=[Banned])
    async def watch(self, how: str = "") -> AsyncIterator[str]:
        self.attempts += 1
        await asyncio.sleep(0.01)  # subscribing takes time
        if how == "banned":
            raise Banned
        if how == "flaky" and self.attempts == 1:
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "not yet")
        self.queues.append(queue := asyncio.Queue())
        if how == "thread":
            await asyncio.to_thread(rpcfw.mark_started)
        else:
            rpcfw.mark_started()
            rpcfw.mark_started()
        try:
            while (event := await queue.get()) != "end":
                if event == "fail":
                    raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "lost the broker")
                yield event
                rpcfw.mark_started()
        finally:
            self.left.set()

    async def count(self, n: int) -> AsyncIterator[int]:
        for number in range(n):
            yield number

    async def echo(self, words: AsyncIterator[str]) -> AsyncIterator[str]:
        rpcfw.mark_started()
        async for word in words:
            yield word

    async def unary(self) -> str:
        with pytest.raises(TypeError) as caught:
            rpcfw.mark_started()
        return str(caught.value)

    def _publish(self, *events):
        for event in events:
            self.queues[-1].put_nowait(event)


@contextlib.asynccontextmanager
async def running(scheme, **options):
    async with (
        asyncio.timeout(30),
        rpcfw.serve(feed := Feed(), protocols=[Grpc(), Http()]) as server,
        rpcfw.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}", **options) as client,
    ):
        yield feed, client.stub(Feed)


def regenerate(handler):
    async def handle(call):
        async def items():
            async with rpcfw.aclosing(await handler(call)) as inner:
                async for item in inner:
                    yield item

        return items()

    return handle


@both
@pytest.mark.parametrize("middleware", [[], [regenerate], [Retry()]], ids=["plain", "generator", "retry"])
@pytest.mark.parametrize("how", ["", "thread"])
async def test_no_event_is_missed_after_the_start(scheme, middleware, how):
    async with running(scheme, middleware=middleware) as (feed, stub):
        await rpcfw.wait_started(events := stub.watch(how))
        feed._publish("a", "b", "end")
        await rpcfw.wait_started(events)
        assert [event async for event in events] == ["a", "b"]


@both
@pytest.mark.parametrize("n", [0, 3])
async def test_an_unmarked_stream_starts_with_its_first_item_or_its_end(scheme, n):
    async with running(scheme) as (_, stub):
        await rpcfw.wait_started(numbers := stub.count(n))
        assert [number async for number in numbers] == [*range(n)]


@both
async def test_a_bidirectional_stream_starts_before_the_caller_sends(scheme):
    async def words():
        await started.wait()
        yield "a"

    started = asyncio.Event()
    async with running(scheme) as (_, stub):
        await rpcfw.wait_started(echoes := stub.echo(words()))
        started.set()
        assert [word async for word in echoes] == ["a"]


@both
async def test_an_error_before_the_start_reaches_the_waiter_and_the_reader(scheme):
    async with running(scheme) as (_, stub):
        events = stub.watch("banned")
        errors = await asyncio.gather(anext(events), rpcfw.wait_started(events), return_exceptions=True)
        assert [type(error) for error in errors] == [Banned, Banned]


@pytest.mark.both_loops(uvloop="scenarios")
@both
async def test_a_stream_is_retried_before_its_start_but_not_after(scheme):
    async with running(scheme, middleware=[Retry()]) as (feed, stub):
        await rpcfw.wait_started(events := stub.watch("flaky"))
        feed._publish("fail")
        with pytest.raises(rpcfw.RpcError, match="lost the broker"):
            await anext(events)
        assert feed.attempts == 2


@pytest.mark.both_loops(uvloop="scenarios")
@both
async def test_a_started_stream_is_retried_if_its_start_was_not_awaited(scheme):
    async with running(scheme, middleware=[Retry()]) as (feed, stub):
        first = asyncio.ensure_future(anext(events := stub.watch()))
        for attempt, event in enumerate(["fail", "a"]):
            while len(feed.queues) == attempt:
                await asyncio.sleep(0.005)
            feed._publish(event)
        assert await first == "a"
        await events.aclose()


@both
async def test_dropping_a_started_stream_ends_its_handler(scheme):
    async with running(scheme) as (feed, stub):
        await rpcfw.wait_started(stub.watch())
        assert await feed.left.wait()


@virtual_time
async def test_a_wait_can_time_out_and_be_repeated_and_closing_ends_it():
    async with (
        rpcfw.serve(feed := Feed(), listen="mem://feed", transports=TRANSPORTS),
        rpcfw.connect("mem://feed", transports=TRANSPORTS) as client,
    ):
        events = client.stub(Feed).watch()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(rpcfw.wait_started(events), 0.001)
        await rpcfw.wait_started(events)
        assert len(feed.queues) == feed.attempts == 1
        await events.aclose()

        waiting = asyncio.ensure_future(rpcfw.wait_started(events := client.stub(Feed).watch()))
        await asyncio.sleep(0.001)
        await events.aclose()
        with pytest.raises(rpcfw.RpcError, match="closed"):
            await waiting


async def test_the_announcement_returns_its_credit():
    options = rpcfw.ConnectionOptions(settings=rpcfw.ConnectionLimits(window_bytes=1))
    async with running("tcp", options=options) as (feed, stub):
        await rpcfw.wait_started(events := stub.watch())
        feed._publish("a", "b", "end")
        assert [event async for event in events] == ["a", "b"]


@virtual_time
async def test_http_callers_receive_the_headers_at_the_start():
    async with serving(feed := Feed()) as site:
        connection = await site.connect()
        connection.write(request("/Feed/watch"))
        head = await connection.head()
        feed._publish("a", "end")
        assert (await connection.response(head)).lines() == [{"result": "a"}]


@virtual_time
async def test_an_event_stream_has_one_started_event():
    async with serving(feed := Feed()) as site:
        connection = await site.connect()
        connection.write(request("/Feed/watch", headers={"accept": "text/event-stream"}))
        head = await connection.head()
        while not (chunk := await connection.chunk()).startswith(b"event"):
            pass
        assert chunk == b"event: started\ndata: {}\n\n"
        feed._publish("a", "end")
        assert (await connection.response(head)).body == b'data: "a"\n\nevent: end\ndata: {}\n\n'


async def test_misuse_is_explained():
    async with running("tcp") as (feed, stub):
        assert "Feed/unary" in await stub.unary()
        with pytest.raises(TypeError, match="async stub"):
            await rpcfw.wait_started(feed.count(1))
    with pytest.raises(LookupError):
        rpcfw.mark_started()


async def test_a_blocking_generator_can_mark_its_start_and_schedule_work():
    @rpcfw.service
    class Tokens:
        @rpcfw.in_thread
        def generate(self) -> Iterator[bool]:
            rpcfw.after_reply(log.append, "work")
            rpcfw.mark_started()
            yield started.wait(10)

    log, started = [], threading.Event()
    async with rpcfw.serve(Tokens()) as server, rpcfw.connect(server.endpoint) as client:
        await rpcfw.wait_started(tokens := client.stub(Tokens).generate())
        started.set()
        assert [token async for token in tokens] == [True]
    assert log == ["work"]
