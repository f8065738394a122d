"""A stub continues a resumable subscription after its last item, and `Retry` never makes a subscription skip events."""

import asyncio
import contextlib
import contextvars
import dataclasses
import gc
import itertools
import weakref
from collections.abc import AsyncIterator

import pytest

import rpcfw
from rpcfw import ClusterOptions, Code, ConnectionLimits, RpcError
from rpcfw.auth import BearerToken, Login, Principal, StaticTokens
from rpcfw.breaker import ConsecutiveFailures
from rpcfw.config import TrafficRules
from rpcfw.grpc import Grpc
from rpcfw.middleware import Failsafe
from rpcfw.registry import MemoryRegistry
from rpcfw.transport import MemoryTransport
from tests.support.harness import QUIET, limits
from tests.support.virtual_time import now, virtual_time

both = pytest.mark.parametrize("url", ["mem://feed", "grpc://127.0.0.1:1"], ids=["native", "grpc"])
clusters = pytest.mark.parametrize("cluster", [None, ClusterOptions()], ids=["single", "cluster"])


@dataclasses.dataclass
class Event:
    id: int


class TooOld(rpcfw.ServiceError):
    pass


def lost(**details):
    return RpcError(Code.UNAVAILABLE, "the broker has gone", details)


@rpcfw.service("tests.Feed")
class Feed:
    """Plays one script in each call, and then stays quiet. A step is an ID, an error, a function or a delay."""

    def __init__(self, *scripts):
        self.scripts = iter(scripts)
        self.cursors = []
        self.times = []

    @rpcfw.resumable(after="id")
    @rpcfw.method(idempotent=True, raises=[TooOld])
    async def follow(self, after: int | None = None) -> AsyncIterator[Event]:
        async for event in self._play(after):
            yield event

    @rpcfw.resumable(after="id")
    @rpcfw.method(timeout_s=20)
    async def brief(self, after: int = 0) -> AsyncIterator[Event]:
        async for event in self._play(after):
            yield event

    @rpcfw.method(idempotent=True, subscription=True)
    async def watch(self) -> AsyncIterator[Event]:
        async for event in self._play(None):
            yield event

    async def _play(self, after):
        self.cursors.append(after)
        self.times.append(now())
        for step in next(self.scripts, []):
            if isinstance(step, Exception):
                raise step
            if step == "end":
                return
            if isinstance(step, int):
                yield Event(step)
            elif isinstance(step, float):
                await asyncio.sleep(step)
            else:
                step()
        await asyncio.Event().wait()


class Network(MemoryTransport):
    """Connects every endpoint to one address."""

    async def connect(self, endpoint, receiver):
        return await super().connect(rpcfw.Endpoint.parse("mem://feed"), receiver)

    def server(self, feed, **options):
        options.setdefault("limits", QUIET)
        return rpcfw.serve(feed, listen="mem://feed", transports={"mem": self}, protocols=[Grpc()], **options)

    def client(self, url="mem://feed", **options):
        return rpcfw.connect(url, transports={"mem": self, "tcp": self}, **options)


@contextlib.asynccontextmanager
async def running(feed, url="mem://feed", **options):
    network = Network()
    async with network.server(feed), network.client(url, **options) as client:
        yield client.stub(Feed)


async def ids_of(events):
    return [event.id async for event in events]


async def error_of(events):
    with pytest.raises(RpcError) as caught:
        await ids_of(events)
    return caught.value


def regenerate(handler):
    """Client middleware whose streams do not survive a cancelled read."""

    async def handle(call):
        async def items():
            async with rpcfw.aclosing(await handler(call)) as inner:
                async for item in inner:
                    yield item

        return items()

    return handle


generators = pytest.mark.parametrize("middleware", [None, [regenerate]], ids=["direct", "generator"])


# The cursor


@both
@generators
@virtual_time
async def test_a_subscription_continues_after_its_last_item_even_if_the_reader_changes_it(url, middleware):
    feed, seen = Feed([1, 2, 3, lost()], [lost()], [4, "end"]), []
    async with running(feed, url, middleware=middleware) as stub:
        async for event in stub.follow(0):
            seen.append(event.id)
            event.id = -1
    assert (seen, feed.cursors) == ([1, 2, 3, 4], [0, 3, 3])


@both
@pytest.mark.parametrize("error", [lost, rpcfw.Redirect])
@pytest.mark.parametrize(("items", "cursor"), [([], 7), ([8], 8)])
@virtual_time
async def test_a_subscription_from_now_continues_after_the_handlers_cursor(url, error, items, cursor):
    feed = Feed([lambda: rpcfw.start_after(7), 1.0, *items, error()], [lost()], [9, "end"])
    async with running(feed, url) as stub:
        assert await ids_of(stub.follow()) == [*items, 9]
    assert feed.cursors == [None, cursor, cursor]


@both
@virtual_time
async def test_the_handlers_cursor_is_not_reply_metadata(url):
    async with running(Feed([lambda: rpcfw.start_after(7), "end"]), url) as stub:
        await ids_of(rpcfw.with_options(stub, reply_metadata=(replied := {})).follow())
    assert "rpcfw-cursor" not in replied


@virtual_time
async def test_the_handler_cannot_move_the_cursor_from_which_a_caller_resumes(caplog):
    empty, still_empty = ([lambda: rpcfw.start_after(0), 1.0, lost()] for _ in range(2))
    feed = Feed(empty, still_empty, [lambda: rpcfw.start_after(2), 3, "end"])  # as after `if not after:`
    async with running(feed) as stub:
        assert (await error_of(stub.follow())).code is Code.UNKNOWN
    assert feed.cursors == [None, 0, 0]
    assert "only call it `if after is None`" in caplog.text


@both
@pytest.mark.parametrize(("method", "fix"), [("follow", "start_after"), ("watch", "@rpcfw.resumable")])
@virtual_time
async def test_an_idempotent_subscription_without_a_cursor_fails_and_names_the_fix(url, method, fix):
    async with running(Feed([60.0, lost()], [2, "end"]), url) as stub:
        error = await error_of(getattr(stub, method)())
    assert error.code is Code.UNAVAILABLE
    assert fix in error.message


@both
@pytest.mark.parametrize("method", ["follow", "watch"])
@virtual_time
async def test_a_redirect_does_not_repeat_a_started_subscription_without_a_cursor(url, method):
    feed = Feed([rpcfw.mark_started, 60.0, rpcfw.Redirect()], [2, "end"])
    async with running(feed, url) as stub:
        assert (await error_of(getattr(stub, method)())).code is Code.UNAVAILABLE


@pytest.mark.parametrize("method", ["follow", "watch"])
@virtual_time
async def test_a_subscription_without_a_cursor_is_repeated_if_it_has_not_run(method):
    async with running(Feed([rpcfw.Redirect()], [1, "end"])) as stub:
        assert await ids_of(getattr(stub, method)()) == [1]


@pytest.mark.parametrize("method", ["follow", "watch"])
@virtual_time
async def test_a_subscription_without_a_cursor_is_repeated_while_its_start_is_awaited(method):
    async with running(Feed([lost()], [rpcfw.mark_started, 1.0, 1, "end"])) as stub:
        await rpcfw.wait_started(events := getattr(stub, method)())
        assert await ids_of(events) == [1]


# What resumes


@both
@virtual_time
async def test_a_declared_error_ends_the_subscription(url):
    async with running(Feed([1, lost()], [TooOld()]), url) as stub:
        with pytest.raises(TooOld):
            await ids_of(stub.follow(0))


@pytest.mark.parametrize("code", [Code.OUT_OF_RANGE, Code.RESOURCE_EXHAUSTED, Code.UNAUTHENTICATED])
@virtual_time
async def test_other_errors_of_the_handler_end_the_subscription(code):
    async with running(Feed([1, RpcError(code, "no")])) as stub:
        assert (await error_of(stub.follow(0))).code is code


@virtual_time
async def test_failsafe_neither_ends_a_subscription_nor_hides_its_last_error():
    feed = Feed([1, lost()], [2, RpcError(Code.OUT_OF_RANGE, "deleted")])
    async with running(feed, middleware=[Failsafe()]) as stub:
        assert (await error_of(stub.follow(0))).code is Code.OUT_OF_RANGE
    assert feed.cursors == [0, 1]


@virtual_time
async def test_an_unreachable_server_fails_the_first_attempt():
    async with Network().client() as client:
        error = await error_of(client.stub(Feed).follow(0))
    assert (error.code, error.executed) == (Code.UNAVAILABLE, False)


@virtual_time
async def test_an_overloaded_server_is_asked_again_after_the_delay_that_it_requests():
    def overloaded_once(handler):
        errors = [RpcError(Code.RESOURCE_EXHAUSTED, "busy", {"retry_after_s": 30}, executed=False)]

        async def handle(call):
            if errors and call.method.name == "follow":
                raise errors.pop()
            return await handler(call)

        return handle

    network, feed = Network(), Feed([1, "end"])
    async with network.server(feed, middleware=[overloaded_once]), network.client() as client:
        assert await ids_of(client.stub(Feed).follow()) == [1]
    assert 30 <= feed.times[0] <= 31


@both
@clusters
@virtual_time
async def test_a_subscription_outlasts_a_long_outage_and_logs_one_warning(url, cluster, caplog):
    network, second = Network(), Feed([2, "end"])
    async with network.client(url, cluster=cluster, retry=None) as client:
        events = client.stub(Feed).follow(0)
        async with network.server(Feed([1])):
            await anext(events)
        reading = asyncio.create_task(ids_of(events))
        await asyncio.sleep(300)
        async with network.server(second):
            assert (await reading, second.cursors) == ([2], [1])
    assert caplog.text.count("tests.Feed/follow: still trying to resume") == 1


@virtual_time
async def test_a_quiet_subscription_that_is_lost_now_and_then_logs_nothing(caplog):
    async with running(Feed(*([60.0, lost()] for _ in range(8)), ["end"])) as stub:
        await ids_of(stub.follow(0))
    assert "resume" not in caplog.text


@virtual_time
async def test_a_subscription_moves_to_another_registered_server_past_an_open_breaker():
    registry, transports = MemoryRegistry(), {"mem": MemoryTransport()}
    first, second = Feed([1, lost()], *([lost()] for _ in range(99))), Feed([2, "end"])
    cluster = ClusterOptions(breaker=lambda: ConsecutiveFailures(1))
    async with (
        rpcfw.serve(first, listen="mem://a", transports=transports) as a,
        rpcfw.serve(second, listen="mem://b", transports=transports) as b,
        rpcfw.register(a, registry),
        rpcfw.connect(registry, transports=transports, cluster=cluster) as client,
    ):
        await anext(events := client.stub(Feed).follow(0))
        reading = asyncio.create_task(ids_of(events))
        await asyncio.sleep(2)
        async with rpcfw.register(b, registry):
            assert (await asyncio.wait_for(reading, 60), second.cursors) == ([2], [1])


@both
@pytest.mark.parametrize(("second_token", "ids"), [("new", [2]), ("wrong", None)])
@virtual_time
async def test_a_token_that_has_expired_meanwhile_is_replaced_once(url, second_token, ids):
    def login(token):
        return [Login(StaticTokens({token: Principal("ada")}))]

    async def next_token():
        return next(tokens)

    network, tokens = Network(), itertools.chain(["old"], itertools.repeat(second_token))
    async with network.client(url, middleware=[BearerToken(next_token)]) as client:
        events = client.stub(Feed).follow(0)
        async with network.server(Feed([1]), middleware=login("old")):
            await anext(events)
        async with network.server(Feed([2, "end"]), middleware=login("new")):
            if ids:
                assert await ids_of(events) == ids
            else:
                error = await error_of(events)
                assert (error.code, error.executed) == (Code.UNAUTHENTICATED, None)  # the first attempt ran


@virtual_time
async def test_every_attempt_runs_in_the_context_of_the_first_read():
    trace, seen = contextvars.ContextVar("trace"), []

    def note(handler):
        return lambda call: seen.append(trace.get()) or handler(call)

    async with running(Feed([1, lost()], ["end"]), middleware=[note]) as stub:
        trace.set("first")
        await anext(events := stub.follow(0))
        trace.set("later")
        await ids_of(events)
    assert seen == ["first", "first"]


# Timeouts


@both
@pytest.mark.parametrize("last", [[], [lost(retry_after_s=3600)]], ids=["listening", "waiting"])
@virtual_time
async def test_the_timeout_covers_all_attempts(url, last):
    feed = Feed([1, 8.0, lost()], [2, 8.0, lost()], last)
    async with running(feed, url) as stub:
        error = await error_of(stub.brief())
        assert (error.code, now()) == (Code.DEADLINE_EXCEEDED, pytest.approx(20, abs=0.01))
    assert error.executed is not False
    assert not last or "the broker has gone" in error.message


@pytest.mark.parametrize(
    ("method", "own_s", "timeout_s"), [("brief", None, 99), ("follow", None, 99), ("brief", 50, 50)]
)
@virtual_time
async def test_the_timeout_of_a_traffic_rule_covers_all_attempts(tmp_path, method, own_s, timeout_s):
    (path := tmp_path / "rules.toml").write_text('[rpcfw.rules.services."tests.Feed"]\ntimeout_s = 99\n')
    async with running(Feed([1, 30.0, lost()]), rules=TrafficRules(path)) as stub:
        await anext(events := getattr(rpcfw.with_options(stub, timeout_s=own_s), method)(0))
        began = now()
        assert (await error_of(events)).code is Code.DEADLINE_EXCEEDED
        assert now() - began == pytest.approx(timeout_s, abs=1)


# Reading and closing


@both
@generators
@virtual_time
async def test_cancelled_and_concurrent_reads_lose_and_repeat_nothing(url, middleware):
    async def read(events):
        while 4 not in seen and now() < 20:
            with contextlib.suppress(TimeoutError):
                seen.append((await asyncio.wait_for(anext(events), 0.03)).id)

    feed, seen = Feed([1, 1.0, lost()], [1.0, lost()], [2, 1.0, 3, lost()], [4]), []
    async with running(feed, url, middleware=middleware) as stub, rpcfw.aclosing(stub.follow(0)) as events:
        await asyncio.gather(read(events), read(events))
    assert (sorted(seen), feed.cursors) == ([1, 2, 3, 4], [0, 1, 1, 3])


@both
@virtual_time
async def test_items_after_the_first_do_not_pass_through_a_task(url):
    async with running(Feed([1, lost()], [2]), url) as stub, rpcfw.aclosing(stub.follow(0)) as events:
        for _ in range(2):
            await anext(events)
            assert "rpcfw tests.Feed/follow" not in {task.get_name() for task in asyncio.all_tasks()}


@pytest.mark.parametrize("items", [[], [1]])
@virtual_time
async def test_closing_the_stream_ends_its_wait(items):
    feed = Feed([*items, lost(retry_after_s=30)])
    async with running(feed) as stub:
        reading = asyncio.create_task(error_of(events := stub.follow(0)))
        await asyncio.sleep(1)
        await events.aclose()
        assert (await reading).code is Code.CANCELLED
        await asyncio.sleep(60)
    assert feed.cursors == [0]


@virtual_time
async def test_closing_the_stream_as_it_is_lost_starts_no_attempt():
    def lose_at_close(handler):
        async def handle(call):
            return Lost(await handler(call))

        return handle

    class Lost:
        cancel_safe = True

        def __init__(self, items):
            self.items = items

        def __aiter__(self):
            return self

        async def __anext__(self):
            with contextlib.suppress(RpcError):
                return await anext(self.items)
            raise lost()

        async def aclose(self):
            await self.items.aclose()

    feed = Feed([1], [2, "end"])
    async with running(feed, middleware=[lose_at_close]) as stub:
        reading = asyncio.create_task(error_of(events := stub.follow(0)))
        await asyncio.sleep(1)
        await events.aclose()
        await reading
    assert feed.cursors == [0]


@virtual_time
async def test_dropping_the_stream_ends_its_wait_and_leaves_no_cycle():
    feed = Feed([1, lost(retry_after_s=30)])
    async with running(feed) as stub:
        copy = rpcfw.with_options(stub, route=(route := type("Route", (rpcfw.CallRoute,), {})()))
        events, freed = copy.follow(0), weakref.ref(route)
        gc.disable()
        try:
            await anext(events)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(anext(events), 1)
            del events, copy, route
            await asyncio.sleep(60)
            assert (feed.cursors, freed()) == ([0], None)
        finally:
            gc.enable()


@both
@clusters
@pytest.mark.parametrize("last", [[], [lost(retry_after_s=30)]], ids=["listening", "waiting"])
@virtual_time
async def test_closing_the_client_ends_the_subscription_at_once(url, cluster, last):
    network = Network()
    async with network.server(Feed([1, *last])):
        async with network.client(url, cluster=cluster) as client:
            reading = asyncio.create_task(error_of(client.stub(Feed).follow(0)))
            await asyncio.sleep(1)
        closed_at = now()
        error = await reading
        assert (error.code, now()) == (Code.UNAVAILABLE, closed_at)
        assert "this client was closed" in error.message


# The server's limit of streams


@both
@pytest.mark.parametrize(("held_s", "warnings"), [(1, 0), (60, 1)])
@virtual_time
async def test_a_stream_that_waits_long_for_the_servers_limit_logs_a_warning(url, held_s, warnings, caplog):
    network, small = Network(), limits(connection=ConnectionLimits(max_streams=2))
    async with network.server(Feed([1], [1], [1]), limits=small), network.client(url) as client:
        streams = [client.stub(Feed).watch() for _ in range(3)]
        for events in streams[:2]:
            await anext(events)
        reading = asyncio.ensure_future(anext(streams[2]))
        await asyncio.sleep(held_s)
        await streams[0].aclose()
        await reading
        await asyncio.sleep(60)
    assert caplog.text.count("limit of 2 concurrent calls") == caplog.text.count("max_streams") == warnings


@both
@pytest.mark.parametrize(("last", "warnings"), [("end", 0), (60.0, 1)])
@virtual_time
async def test_a_queued_stream_is_only_logged_once_the_queue_stops_moving(url, last, warnings, caplog):
    feed = Feed(*[[2.0, "end"]] * 8, [last, "end"], ["end"])
    network, small = Network(), limits(connection=ConnectionLimits(max_streams=1))
    async with network.server(feed, limits=small), network.client(url) as client:
        await asyncio.gather(*(ids_of(client.stub(Feed).watch()) for _ in range(10)))
    assert caplog.text.count("max_streams") == warnings
