"""With a circuit breaker, calls stop waiting for a service that has no reachable server."""

import asyncio
import contextlib

import pytest

import rpcfw
from rpcfw._client.cluster.events import EventKind
from rpcfw.breaker import ConsecutiveFailures
from tests.client.cluster.fleet import Desk, Fleet
from tests.support.virtual_time import now, virtual_time

BREAKER = {"breaker": lambda: ConsecutiveFailures(2)}
OPENED = "closed -> open, no server is reachable"
CLOSED = "open -> closed, a server is reachable again"


@contextlib.asynccontextmanager
async def outage(**cluster):
    """Yield a fleet whose only server is down, and a stub that does not retry."""
    async with Fleet() as fleet:
        await fleet.enlist("a")
        client = fleet.connect(cluster=cluster, retry=None)
        client.watch(Desk)
        await asyncio.sleep(0.1)
        yield fleet, client.stub(Desk)


async def time_to_fail(stub):
    began = now()
    with pytest.raises(rpcfw.RpcError):
        await stub.who()
    return round(now() - began, 1)


def breaker_events(fleet):
    return [event.reason for event in fleet.events if event.kind is EventKind.BREAKER]


@pytest.mark.parametrize(
    ("cluster", "waits_s", "events"),
    [
        (BREAKER, [2, 2, 0, 0], [OPENED, CLOSED]),
        ({"method_breaker": lambda: ConsecutiveFailures(1)}, [2, 0, 0, 0], [OPENED, CLOSED]),
        ({}, [2, 2, 2, 2], []),
    ],
)
@virtual_time
async def test_calls_wait_until_the_breakers_threshold_is_reached_in_each_outage(cluster, waits_s, events):
    async with outage(**cluster) as (fleet, stub):
        for _ in range(2):
            fleet.events.clear()
            assert [await time_to_fail(stub) for _ in waits_s] == waits_s
            await fleet.start("a")
            await asyncio.sleep(1)
            assert await stub.who() == "a"
            assert breaker_events(fleet) == events
            await fleet.crash("a")
            await asyncio.sleep(0.1)


@virtual_time
async def test_calls_with_short_timeouts_only_count_once_the_outage_has_lasted_for_wait_s():
    async with outage(**BREAKER) as (_, stub):
        hurried = rpcfw.with_options(stub, timeout_s=0.3)
        # Six calls end within `wait_s`, and the next two reach the threshold.
        assert [await time_to_fail(hurried) for _ in range(9)] == [0.3] * 8 + [0]


@virtual_time
async def test_an_outage_is_reported_once_if_many_calls_were_waiting():
    async with outage(**BREAKER) as (fleet, stub):
        await asyncio.gather(*(time_to_fail(stub) for _ in range(5)))
        await fleet.enlist("also-down")
        await asyncio.sleep(0.1)
        assert await time_to_fail(stub) == 0
        assert breaker_events(fleet) == [OPENED]
