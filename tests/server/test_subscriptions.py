"""The server's side of resumable subscriptions: their first cursor, and their end in a graceful shutdown."""

import asyncio
import contextlib
import dataclasses
import queue
from collections.abc import AsyncIterator, Iterator
from typing import Annotated, Protocol

import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw.auth import BearerToken, Login, Principal, StaticTokens
from rpcfw.grpc import Grpc
from rpcfw.testing import Conditions, simulate
from tests.support.harness import until

SLOW_LINK = Conditions(bandwidth_bytes_s=500_000)
each_protocol = pytest.mark.parametrize("scheme", ["tcp", "grpc"])


@dataclasses.dataclass
class Event:
    id: int
    text: str = ""


@rpcfw.service("tests.Feed")
class Feed(Protocol):
    @rpcfw.resumable(after="id")
    def follow(self, after: int | None = None) -> AsyncIterator[Event]: ...

    async def work(self, duration_s: float, data: bytes = b"") -> str: ...


@rpcfw.service("tests.Feed")
class PlainFeed(Protocol):
    """The interface of a client that does not resume, and so shows how each attempt ends."""

    def follow(self, after: int | None = None) -> AsyncIterator[Event]: ...

    async def work(self, duration_s: float, data: bytes = b"") -> str: ...


class Working(Feed):
    async def work(self, duration_s: float, data: bytes = b"") -> str:
        await asyncio.sleep(duration_s)
        return "done"


class Quiet(Working):
    async def follow(self, after: int | None = None) -> AsyncIterator[Event]:
        yield Event(1)
        await asyncio.Event().wait()


class Endless(Working):
    def __init__(self, size=1000):
        self.size = size

    async def follow(self, after: int | None = None) -> AsyncIterator[Event]:
        while True:
            after += 1
            yield Event(after, "x" * self.size)


def serve(feed, **options):
    options.setdefault("listen", "tcp://127.0.0.1:0")
    return rpcfw.serve(feed, protocols=[Grpc()], **options)


def url_of(server, scheme):
    return f"{scheme}://127.0.0.1:{server.endpoint.port}"


async def rest_of(events):
    """Return the IDs of a stream's remaining events, and the code of the error that ends it."""
    ids = []
    try:
        async for event in events:
            ids.append(event.id)  # noqa: PERF401
    except RpcError as error:
        return ids, error.code
    return ids, None


# Graceful shutdown


class Returning(Working):
    async def follow(self, after: int | None = None) -> AsyncIterator[Event]:
        yield Event(1)
        await rpcfw.wait_for_shutdown()


class Suppressing(Working):
    async def follow(self, after: int | None = None) -> AsyncIterator[Event]:
        yield Event(1)
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        yield Event(99)


@each_protocol
@pytest.mark.parametrize("feed", [Quiet, Returning, Suppressing])
async def test_shutdown_ends_a_subscription_with_unavailable(scheme, feed):
    async with serve(feed()) as server, rpcfw.connect(url_of(server, scheme)) as client:
        events = client.stub(PlainFeed).follow(0)
        await anext(events)
        await server.drain()
        assert await rest_of(events) == ([], Code.UNAVAILABLE)


@each_protocol
async def test_the_subscriber_of_a_blocked_thread_is_sent_away_at_once(scheme):
    arrivals = queue.Queue()
    steps = []

    class Blocked(Working):
        def follow(self, after: int | None = None) -> Iterator[Event]:
            try:
                yield Event(1)
                steps.append("waits")
                yield arrivals.get(timeout=20)
            finally:
                steps.append("closed")

    async with serve(Blocked()) as server, rpcfw.connect(url_of(server, scheme)) as client:
        events = client.stub(PlainFeed).follow(0)
        await anext(events)
        await until(lambda: steps)
        shutdown = asyncio.create_task(server.drain(grace_s=600))
        assert await rest_of(events) == ([], Code.UNAVAILABLE)
        assert steps == ["waits"]
        arrivals.put(Event(2))
        await shutdown
    assert steps == ["waits", "closed"]


async def test_shutdown_runs_the_exit_code_of_dependencies_and_shows_observers_unavailable():
    steps = []

    async def session() -> AsyncIterator[None]:
        try:
            yield
            steps.append("commit")
        finally:
            await asyncio.sleep(0)
            steps.append("close")

    class Codes(rpcfw.Observer):
        def end(self, seen, token):
            steps.append(seen.code)

    class WithSession(Working):
        async def follow(
            self, after: int | None = None, *, db: Annotated[None, rpcfw.Depends(session)]
        ) -> AsyncIterator[Event]:
            yield Event(1)
            await asyncio.Event().wait()

    async with serve(WithSession(), observers=[Codes()]) as server, rpcfw.connect(server.endpoint) as client:
        events = client.stub(PlainFeed).follow(0)
        await anext(events)
        await server.drain()
        assert await rest_of(events) == ([], Code.UNAVAILABLE)
    assert steps == ["close", Code.UNAVAILABLE]


@each_protocol
async def test_a_subscription_that_reaches_its_handler_during_shutdown_is_rejected(scheme):
    has_arrived = asyncio.Event()

    def delay(handler):
        async def handle(call):
            has_arrived.set()
            await rpcfw.wait_for_shutdown()
            return await handler(call)

        return handle

    async with (
        serve(Quiet(), middleware=[delay]) as server,
        rpcfw.connect(url_of(server, scheme), retry=None) as client,
    ):
        first = asyncio.ensure_future(anext(client.stub(PlainFeed).follow(0)))
        await has_arrived.wait()
        await server.drain()
        with pytest.raises(RpcError) as caught:
            await first
    assert (caught.value.code, caught.value.executed) == (Code.UNAVAILABLE, False)


async def test_the_server_forgets_a_subscription_that_has_ended():
    async with serve(Quiet()) as server, rpcfw.connect(server.endpoint) as client:
        async with rpcfw.aclosing(client.stub(Feed).follow(0)) as events:
            await anext(events)
            assert server._dispatcher.subscriptions
        await until(lambda: not server._dispatcher.subscriptions)


def drain_beside(subscriber, feed, *, is_frozen=False, **options):
    """Simulate a shutdown while a subscriber runs. Return its virtual duration, and the subscriber's result."""

    async def scenario(simulation):
        host = simulation.host("subscriber")
        async with serve(feed, listen="tcp://0.0.0.0:7000") as server:
            subscribing = host.call(subscriber)
            await asyncio.sleep(2)
            if is_frozen:
                host.pause()
            began_at = simulation.elapsed_s
            shutdown = asyncio.create_task(server.drain())
            await asyncio.wait([shutdown], timeout=3)
            duration_s = simulation.elapsed_s - began_at
            if is_frozen:
                host.resume()
            await shutdown
        return duration_s, await subscribing

    return simulate(scenario, seed=1, **options)


@each_protocol
@pytest.mark.parametrize("size", [1000, 3_000_000])
@pytest.mark.parametrize("situation", ["stalled", "stalled after another call", "frozen"])
def test_a_consumer_that_does_not_read_does_not_delay_shutdown(scheme, size, situation):
    async def subscriber():
        async with rpcfw.connect(f"{scheme}://test:7000") as client:
            feed = client.stub(PlainFeed)
            if situation == "stalled after another call":
                await feed.work(0)
            events = feed.follow(0)
            await anext(events)
            await asyncio.sleep(10)
            return await rest_of(events)

    duration_s, (ids, code) = drain_beside(subscriber, Endless(size), is_frozen=situation == "frozen")
    assert duration_s < 1
    assert (ids, code) == ([*range(2, len(ids) + 2)], Code.UNAVAILABLE)


@each_protocol
@pytest.mark.parametrize("is_frozen", [False, True])
def test_another_call_on_the_connection_of_a_stalled_subscription_finishes(scheme, is_frozen):
    async def subscriber():
        async with rpcfw.connect(f"{scheme}://test:7000") as client:
            feed = client.stub(PlainFeed)
            async with rpcfw.aclosing(feed.follow(0)) as events:
                await anext(events)
                return await feed.work(4)

    assert drain_beside(subscriber, Endless(), is_frozen=is_frozen)[1] == "done"


@each_protocol
async def test_a_busy_client_that_also_makes_other_calls_keeps_its_connection(scheme):
    async with serve(Quiet()) as server, rpcfw.connect(url_of(server, scheme), retry=None) as client:
        feed = client.stub(PlainFeed)
        await feed.work(0)
        events = feed.follow(0)
        await anext(events)
        ((context, _),) = server._dispatcher.subscriptions.values()
        # The client runs no code in between, as if its event loop were blocked.
        server._drain.notify_handlers()
        context._disconnect_subscriber()
        assert await feed.work(0) == "done"
        assert await rest_of(events) == ([], Code.UNAVAILABLE)


@each_protocol
def test_a_request_that_is_still_arriving_beside_a_subscription_is_served(scheme):
    async def subscriber():
        async with rpcfw.connect(f"{scheme}://test:7000") as client:
            feed = client.stub(PlainFeed)
            async with rpcfw.aclosing(feed.follow(0)) as events:
                await anext(events)
                return await feed.work(0, bytes(2_000_000))

    assert drain_beside(subscriber, Quiet(), conditions=SLOW_LINK)[1] == "done"


def test_a_subscription_that_ends_within_a_large_item_can_be_resumed():
    async def subscriber():
        async with rpcfw.connect("tcp://test:7000") as client:
            feed = client.stub(PlainFeed)
            await feed.work(0)
            return await rest_of(feed.follow(0))

    assert drain_beside(subscriber, Endless(3_000_000), conditions=SLOW_LINK)[1] == ([], Code.UNAVAILABLE)


# Cursors


class FromNow(Working):
    """Starts after event 7, and loses its first stream before any event."""

    async def follow(self, after: int | None = None) -> AsyncIterator[Event]:
        if after is None:
            rpcfw.start_after(7)
            raise RpcError(Code.UNAVAILABLE, "the broker has gone")
        yield Event(after + 1)


class FromNowInThread(Working):
    def follow(self, after: int | None = None) -> Iterator[Event]:
        if after is None:
            rpcfw.start_after(7)
            raise RpcError(Code.UNAVAILABLE, "the broker has gone")
        yield Event(after + 1)


def in_own_task(handler):
    async def handle(call):
        return await asyncio.create_task(handler(call.with_metadata({"tenant": "a"})))

    return handle


@pytest.fixture
def no_backoff(monkeypatch):
    monkeypatch.setattr("rpcfw._core.runtime.backoff.Backoff.delay_s", lambda *_: 0.0)


@each_protocol
@pytest.mark.parametrize("feed", [FromNow, FromNowInThread])
@pytest.mark.parametrize("has_middleware", [False, True])
@pytest.mark.usefixtures("no_backoff")
async def test_a_subscription_from_now_resumes_from_its_first_cursor(scheme, feed, has_middleware):
    middleware = [Login(StaticTokens({"secret": Principal("ada")})), in_own_task] if has_middleware else []
    async with (
        serve(feed(), middleware=middleware) as server,
        rpcfw.connect(url_of(server, scheme), middleware=[BearerToken("secret")]) as client,
    ):
        assert await rest_of(client.stub(Feed).follow()) == ([8], None)


@each_protocol
def test_a_shutdown_lets_a_new_subscription_send_its_first_cursor(scheme):
    has_arrived = asyncio.Event()

    class Querying(Working):
        async def follow(self, after: int | None = None) -> AsyncIterator[Event]:
            has_arrived.set()
            await asyncio.sleep(0.1)
            rpcfw.start_after(7)
            await rpcfw.wait_for_shutdown()
            yield Event(99)

    async def scenario(simulation):
        async with serve(Querying()) as old, rpcfw.connect(url_of(old, scheme)) as client:
            reading = asyncio.create_task(rest_of(client.stub(Feed).follow()))
            await has_arrived.wait()
            await old.drain()
            async with serve(FromNow(), listen=old.endpoint):
                return await reading

    assert simulate(scenario, seed=1) == ([8], None)


@each_protocol
@pytest.mark.usefixtures("no_backoff")
async def test_items_that_a_thread_has_read_ahead_are_not_skipped(scheme):
    count = 3000
    cursors = []

    class Reusing(Working):
        def follow(self, after: int | None = None) -> Iterator[Event]:
            cursors.append(after)
            event = Event(0, "x" * 2000)
            for event.id in range(after + 1, count + 1):
                yield event

    async with serve(Reusing()) as old, rpcfw.connect(url_of(old, scheme)) as client:
        events = client.stub(Feed).follow(0)
        ids = [(await anext(events)).id for _ in range(100)]
        await old.drain()
        async with serve(Reusing(), listen=old.endpoint):
            ids += [event.id async for event in events]
    assert ids == [*range(1, count + 1)]
    assert 100 <= cursors[-1] < count


@pytest.mark.parametrize("cursor", [None, "7", True])
async def test_start_after_rejects_a_cursor_of_another_type(cursor):
    class Mistyped(Working):
        async def follow(self, after: int | None = None) -> AsyncIterator[Event]:
            with pytest.raises(TypeError, match=f"of type int for 'after', got {cursor!r}"):
                rpcfw.start_after(cursor)
            yield Event(1)

    async with serve(Mistyped()) as server, rpcfw.connect(server.endpoint) as client:
        assert await rest_of(client.stub(Feed).follow()) == ([1], None)


async def test_start_after_requires_a_resumable_method():
    class Unmarked(Quiet):
        async def work(self, duration_s: float, data: bytes = b"") -> str:
            with pytest.raises(TypeError, match=r"add @rpcfw.resumable\(.*\) to tests.Feed/work"):
                rpcfw.start_after(1)
            return "done"

    async with serve(Unmarked()) as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(Feed).work(0) == "done"
    with pytest.raises(LookupError, match=r"start_after\(\) can only be called in a server's handler"):
        rpcfw.start_after(1)


@each_protocol
async def test_a_cursor_that_is_too_late_to_be_sent_is_logged(scheme, caplog):
    class Late(Working):
        async def follow(self, after: int | None = None) -> AsyncIterator[Event]:
            rpcfw.mark_started()
            yield Event(rpcfw.start_after(7) + 1)

    async with serve(Late()) as server, rpcfw.connect(url_of(server, scheme)) as client:
        assert await rest_of(client.stub(Feed).follow()) == ([8], None)
    assert "tests.Feed/follow: start_after() has no effect" in caplog.text
