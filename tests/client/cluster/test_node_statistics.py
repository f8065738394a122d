"""The statistics that a balancer reads from a node, for each way in which a call can reach it."""

import asyncio
import contextlib
import contextvars
from collections.abc import AsyncIterator

import pytest

import rpcfw
from rpcfw import CallRoute, ClusterOptions, Code, RpcError
from rpcfw.balancer import RoundRobin
from rpcfw.balancer.policy import loop_time
from rpcfw.detector import OutlierRules
from tests.support.harness import Harness
from tests.support.virtual_time import virtual_time


@rpcfw.service("tests.Timed")
class Timed:
    async def get(self, wait_s: float, error: str = "", padding: bytes = b"") -> None:
        await asyncio.sleep(wait_s)
        if error:
            raise RpcError(Code[error], "as requested")

    async def watch(self, wait_s: float) -> AsyncIterator[int]:
        await asyncio.sleep(wait_s)
        yield 1
        await asyncio.sleep(1)

    @rpcfw.method(oneway=True)
    async def notify(self) -> None:
        pass


async def small(stub, wait_s):
    await stub.get(wait_s)


async def large(stub, wait_s):
    await stub.get(wait_s, padding=bytes(300_000))


async def routed(stub, wait_s):
    await stub.with_options(route=CallRoute()).get(wait_s)


async def streamed(stub, wait_s):
    async for _ in stub.watch(wait_s):
        pass


each_kind_of_call = pytest.mark.parametrize("call", [small, large, routed, streamed])


@contextlib.asynccontextmanager
async def connected(count=1, middleware=(), **options):
    """Yield a stub, followed by the client's nodes."""
    harness = Harness("mem")
    servers = [await harness.serve(Timed()) for _ in range(count)]
    cluster = ClusterOptions(**options)
    client = harness.connect(
        *servers, middleware=middleware, retry=None, timeout_s=60, balancer=RoundRobin(), cluster=cluster
    )
    try:
        await client.ready(Timed, nodes=count)
        yield client.stub(Timed), *client.nodes
    finally:
        await harness.close()


def pinned(stub, node):
    return stub.with_options(route=CallRoute(pinned=node.address))


async def fail(stub, wait_s=0.0, code="INTERNAL"):
    with pytest.raises(RpcError, match="as requested"):
        await stub.get(wait_s, code)


@each_kind_of_call
@virtual_time
async def test_the_latency_of_every_call_but_the_first_is_measured(call):
    async with connected() as (stub, node):
        await call(stub, 0.5)
        assert node.statistics.window(loop_time()) == (1, 0, 0)
        await call(stub, 0.1)
        assert node.statistics.peak_s == pytest.approx(0.1)
        assert node.statistics.window(loop_time()) == (2, 0, pytest.approx(0.05))
        assert node.in_flight == 0


@each_kind_of_call
@virtual_time
async def test_the_first_reply_keeps_the_latency_of_earlier_failures(call):
    async with connected() as (stub, node):
        await fail(stub, 0.2)
        assert node.statistics.peak_s == pytest.approx(0.2)
        await call(stub, 0.5)
        assert node.statistics.window(loop_time()) == (1, 1, pytest.approx(0.2))


@pytest.mark.parametrize("call", [small, routed])
@virtual_time
async def test_a_call_that_spans_a_pause_is_not_measured_even_after_later_calls(call):
    async with connected() as (stub, node):
        await call(stub, 0)
        spanning = asyncio.create_task(call(stub, 4))
        await asyncio.sleep(0.1)
        asyncio.get_running_loop().jump(2)
        await asyncio.sleep(0.3)
        await call(stub, 0.1)
        assert node.statistics.peak_s == pytest.approx(0.1)
        await spanning
        assert node.statistics.peak_s == pytest.approx(0.1)


@each_kind_of_call
@virtual_time
async def test_a_cancelled_call_only_counts_if_it_was_slower_than_usual(call):
    async def cancelled_after(seconds):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(call(stub, 50), seconds)
        await asyncio.sleep(0.001)

    async with connected() as (stub, node):
        await call(stub, 0.1)
        await cancelled_after(0.09)
        assert (node.statistics.peak_s, node.statistics.recent_unserved(loop_time())) == (0, 0)
        await cancelled_after(0.15)
        assert node.statistics.peak_s == pytest.approx(0.15)
        assert node.statistics.recent_unserved(loop_time()) == pytest.approx(1, abs=0.01)


@virtual_time
async def test_a_subscription_that_middleware_opens_in_another_context_starts_at_its_first_item():
    def detached(handler):
        return lambda call: asyncio.create_task(handler(call), context=contextvars.Context())

    async with connected(middleware=[detached]) as (stub, node):
        with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
            await streamed(stub.with_options(timeout_s=0.5), 0.1)
        assert (node.statistics.successes, node.statistics.failures) == (1, 0)


@pytest.mark.parametrize("route", [lambda: None, CallRoute], ids=["direct", "routed"])
@virtual_time
async def test_a_one_way_call_ends_when_it_is_sent_and_is_no_success(route):
    async with connected() as (stub, node):
        await stub.with_options(route=route()).notify()
        assert node.in_flight == 0
        assert node.statistics.window(loop_time()) == (0, 0, 0)


@virtual_time
async def test_an_ejected_node_keeps_its_statistics_until_it_returns():
    async with connected(2, outlier=OutlierRules(consecutive=2, ejection_s=5)) as (stub, node, _):
        for _ in range(2):
            await fail(pinned(stub, node), 0.1)
        assert node.ejected
        assert node.statistics.consecutive_failures == 2
        await asyncio.sleep(11)
        assert not node.ejected
        assert node.statistics.consecutive_failures == 0
        assert node.statistics.window(loop_time()) == (0, 0, 0)


@pytest.mark.parametrize(
    ("others_rejections", "others_idle_s", "is_penalized"),
    [
        ((0, 0), 0, True),
        ((1, 1), 0, False),
        ((1, 0), 0, True),  # the best of the others sets the standard
        ((9, 9), 11, True),  # they are no longer in use
    ],
)
@virtual_time
async def test_rejections_are_only_penalized_if_the_other_nodes_reject_far_fewer_calls(
    others_rejections, others_idle_s, is_penalized
):
    async with connected(3) as (stub, node, *others):
        for other, rejections in zip(others, others_rejections, strict=True):
            await pinned(stub, other).get(0)
            for _ in range(rejections):
                await fail(pinned(stub, other), code="RESOURCE_EXHAUSTED")
        await asyncio.sleep(others_idle_s)
        for _ in range(6):
            await fail(pinned(stub, node), code="RESOURCE_EXHAUSTED")
        assert node.statistics.penalty(loop_time()) == (16 if is_penalized else 1)


@pytest.mark.parametrize(("active", "penalty"), [(0, 16), (1, 4), (2, 1)])
@virtual_time
async def test_a_busy_node_may_reject_more_calls_without_a_penalty(active, penalty):
    async with connected() as (stub, node):
        calls = [asyncio.create_task(stub.get(1)) for _ in range(active)]
        await asyncio.sleep(0.01)
        for _ in range(6):
            await fail(stub, code="RESOURCE_EXHAUSTED")
        assert node.statistics.penalty(loop_time()) == penalty
        await asyncio.gather(*calls)
