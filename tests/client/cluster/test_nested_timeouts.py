"""Timeouts of a handler's calls that tie with its own deadline or expire together, and declared subscriptions."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator
from unittest import mock

import pytest

import rpcfw
from examples.search.stubs.contract import SearchSkeleton, SearchStub
from rpcfw import RpcError
from rpcfw.balancer import RoundRobin
from rpcfw.breaker import ConsecutiveFailures
from rpcfw.grpc import Grpc
from tests.support.harness import Harness
from tests.support.virtual_time import virtual_time

USUAL_S = 0.002
FOREVER_S = 3600.0

both_protocols = pytest.mark.parametrize("protocol", ["native", "grpc"])


@rpcfw.service("tests.nested.Backend")
class Backend:
    async def get(self, wait_s: float) -> None:
        await asyncio.sleep(wait_s)

    async def undeclared(self, wait_s: float) -> AsyncIterator[int]:
        yield 1
        await asyncio.sleep(wait_s)

    @rpcfw.method(subscription=False)
    async def download(self, wait_s: float) -> AsyncIterator[int]:
        yield 1
        await asyncio.sleep(wait_s)

    @rpcfw.method(subscription=True)
    async def subscribe(self, wait_s: float) -> AsyncIterator[int]:
        yield 1
        await asyncio.sleep(wait_s)


@rpcfw.service("tests.nested.Front")
class Front:
    def __init__(self, work):
        self._work = work

    async def run(self) -> None:
        await self._work()


@contextlib.asynccontextmanager
async def backends(protocol="native", count=1, **options):
    """Yield a cluster client whose nodes have all answered a call."""
    harness = Harness("mem")
    for number in range(count):
        await harness.serve(Backend(), listen=f"mem://{number}", protocols=[Grpc(reflection=False)])
    query = "?protocol=grpc" if protocol == "grpc" else ""
    async with rpcfw.connect(
        *(f"mem://{number}{query}" for number in range(count)),
        transports=harness.transports,
        retry=None,
        balancer=RoundRobin(),
        cluster=rpcfw.ClusterOptions(**options),
    ) as client:
        for _ in range(2 * count):
            await client.stub(Backend).get(USUAL_S)
        yield client
    await harness.close()


async def in_handler(work, timeout_s, *, cancel_after_s=None):
    harness = Harness("mem")
    front = harness.connect(await harness.serve(Front(work)), timeout_s=timeout_s).stub(Front)
    with contextlib.suppress(RpcError, TimeoutError):
        await asyncio.wait_for(front.run(), cancel_after_s)
    await asyncio.sleep(0.01)
    await harness.close()


async def consume(items):
    with contextlib.suppress(RpcError):
        async for _ in items:
            pass


def failures(client):
    return [node.statistics.consecutive_failures for node in client.nodes]


@pytest.mark.parametrize("own_s", [0.999, 1.0, 1.001, 0.95])
@virtual_time
async def test_handler_that_is_cancelled_just_before_its_call_expires_opens_the_breaker(own_s):
    async with backends(breaker=lambda: ConsecutiveFailures(1)) as client:
        stub = client.stub(Backend).with_options(timeout_s=own_s)
        await in_handler(lambda: stub.get(FOREVER_S), 1.0, cancel_after_s=own_s - 0.002)
        assert client.nodes[0].guarded


@virtual_time
async def test_handler_that_cancels_a_long_poll_itself_blames_no_server():
    async with backends(breaker=lambda: ConsecutiveFailures(1)) as client:
        stub = client.stub(Backend).with_options(timeout_s=1)

        async def poll():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(stub.get(FOREVER_S), 0.99)

        await in_handler(poll, 10)
        assert failures(client) == [0]


@virtual_time
async def test_short_timeouts_that_expire_together_count_once_for_each_node():
    events = []
    async with backends(count=4, on_event=events.append) as client:

        def fan_out():
            return asyncio.gather(*(client.stub(Backend).get(FOREVER_S) for _ in range(24)))

        await in_handler(fan_out, 0.05)
        assert failures(client) == [1, 1, 1, 1]
        assert not any(event.kind is rpcfw.EventKind.EJECTED for event in events)

        for _ in range(4):
            await in_handler(fan_out, 0.05)
        assert any(event.kind is rpcfw.EventKind.EJECTED for event in events)


@virtual_time
async def test_short_timeouts_of_separate_requests_all_count():
    async with backends() as client:
        requests = []
        for _ in range(4):
            requests.append(asyncio.create_task(in_handler(lambda: client.stub(Backend).get(FOREVER_S), 1)))
            await asyncio.sleep(0.002)
        await asyncio.gather(*requests)
        assert failures(client) == [4]


@both_protocols
@pytest.mark.parametrize(
    ("method", "has_completed", "expected"),
    [
        ("download", False, 1),
        ("download", True, 1),
        ("subscribe", False, 0),
        ("subscribe", True, 0),
        ("undeclared", False, 0),
        ("undeclared", True, 1),
    ],
)
@virtual_time
async def test_declaration_decides_whether_a_started_stream_fails_at_its_timeout(
    protocol, method, has_completed, expected
):
    async with backends(protocol) as client:
        stream = getattr(client.stub(Backend).with_options(timeout_s=1), method)
        if has_completed:
            await consume(stream(0))
        await consume(stream(FOREVER_S))
        assert failures(client) == [expected]


@pytest.mark.parametrize(
    ("method", "inherited_s", "expected"),
    [("download", 0.99, 1), ("download", 1, 1), ("download", 0.6, 0), ("subscribe", 1, 0)],
)
@virtual_time
async def test_relayed_download_fails_only_near_its_own_timeout(method, inherited_s, expected):
    async with backends() as client:
        stream = getattr(client.stub(Backend).with_options(timeout_s=1), method)
        await in_handler(lambda: consume(stream(FOREVER_S)), inherited_s)
        assert failures(client) == [expected]


@pytest.mark.parametrize("value", [True, False])
def test_only_a_returned_stream_can_declare_subscription(value):
    class Uploads:
        @rpcfw.method(subscription=value)
        async def add(self, items: AsyncIterator[int]) -> int: ...

    with pytest.raises(rpcfw.InterfaceError, match=f"returns a stream can set subscription={value}"):
        rpcfw.service(Uploads)


def test_subscription_must_be_a_bool():
    class Events:
        @rpcfw.method(subscription="prices")
        def watch(self) -> AsyncIterator[int]: ...

    with pytest.raises(rpcfw.InterfaceError, match="must be True or False, got 'prices'"):
        rpcfw.service(Events)


async def test_declaration_on_an_implementation_is_reported(caplog):
    class Files(Backend):
        @rpcfw.method(subscription=False)
        async def undeclared(self, wait_s: float) -> AsyncIterator[int]:
            yield 1

    with caplog.at_level(logging.WARNING):
        async with rpcfw.serve(Files(), listen="mem://files"):
            assert "sets subscription, which stubs cannot see" in caplog.text


async def test_generated_stub_and_skeleton_keep_the_declaration():
    seen = []

    class Empty(SearchSkeleton):
        async def find(self, query, limit=100):
            seen.append(rpcfw.current_call().method.subscription)
            return
            yield

        count = upload = status = mock.AsyncMock()
        refine = find

    def record(handler):
        return lambda call: seen.append(call.method.subscription) or handler(call)

    harness = Harness("mem")
    await consume(SearchStub(harness.connect(await harness.serve(Empty()), middleware=[record])).find("a"))
    await harness.close()
    assert seen == [False, False]
