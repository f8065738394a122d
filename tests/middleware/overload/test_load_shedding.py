"""`LoadShedding` rejects calls that cannot meet their deadline, and probes to update its estimate."""

from __future__ import annotations

import asyncio

import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw.middleware.concurrency import ConcurrencyLimit
from rpcfw.middleware.load_shedding import LoadShedding
from tests.middleware.overload.shop import LimitedServer, Shop, refusal_of
from tests.support.virtual_time import now, virtual_time


async def learn(setup: LimitedServer, seconds: float, times: int = 20) -> None:
    """Record the given duration for the method."""
    for _ in range(times):
        await setup.shop.work(seconds)


def hasty(setup: LimitedServer, timeout_s: float) -> Shop:
    return rpcfw.with_options(setup.shop, timeout_s=timeout_s)


@virtual_time
async def test_a_call_that_cannot_end_in_time_is_rejected_at_once_and_never_begins() -> None:
    async with LimitedServer(LoadShedding()) as setup:
        await learn(setup, 1.0)
        await probe(setup)
        began, runs = now(), len(setup.service.began)
        error = await refusal_of(hasty(setup, 0.5).work(1.0))
        assert (now(), len(setup.service.began)) == (began, runs)
        assert "expires in 0.5 s" in error.message
        assert "median duration is 1 s" in error.message
        assert await hasty(setup, 1.5).work(1.0, "enough") == "enough"


async def probe(setup: LimitedServer) -> None:
    """The first that is to be refused passes, to see."""
    with pytest.raises(RpcError) as late:
        await hasty(setup, 0.5).work(1.0)
    assert late.value.code is Code.DEADLINE_EXCEEDED


@virtual_time
async def test_shedding_needs_enough_samples_of_the_same_method() -> None:
    async with LimitedServer(LoadShedding()) as setup:
        await learn(setup, 1.0, times=19)
        for _ in range(2):  # the first of these makes twenty, the second is the probe
            with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
                await hasty(setup, 0.5).work(1.0)
        await refusal_of(hasty(setup, 0.5).work(1.0))
        setup.service.gate.set()
        assert await hasty(setup, 0.5).wait("other") == "other"


@virtual_time
async def test_one_call_in_a_hundred_and_one_per_second_pass_as_probes() -> None:
    async with LimitedServer(LoadShedding()) as setup:
        await learn(setup, 1.0)
        runs = len(setup.service.began)
        for _ in range(300):
            with pytest.raises(RpcError):
                await hasty(setup, 0.001).work(1.0)
        assert len(setup.service.began) - runs == 1 + 2  # the first, then each hundredth
        runs, began = len(setup.service.began), now()
        while now() - began < 10.0:
            with pytest.raises(RpcError):
                await hasty(setup, 0.05).work(1.0)
            await asyncio.sleep(0.2)
        assert len(setup.service.began) - runs == pytest.approx(9, abs=2)


@virtual_time
async def test_one_probe_ends_shedding_for_a_method_that_is_fast_again() -> None:
    async with LimitedServer(LoadShedding()) as setup:
        await learn(setup, 1.0, times=60)
        await probe(setup)
        await refusal_of(hasty(setup, 0.5).work(0.0))
        await asyncio.sleep(1.0)
        for number in range(50):
            assert await hasty(setup, 0.5).work(0.0, str(number)) == str(number)


@virtual_time
async def test_timed_out_calls_count_towards_the_duration_estimate() -> None:
    async with LimitedServer(LoadShedding()) as setup:
        for _ in range(20):
            with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
                await hasty(setup, 2.0).work(60.0)
        await setup.harness.settle()
        with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
            await hasty(setup, 0.5).work(60.0)
        await setup.harness.settle()
        await refusal_of(hasty(setup, 0.5).work(60.0))


@virtual_time
async def test_outside_of_a_queue_the_wait_counts() -> None:
    async with LimitedServer(LoadShedding(), ConcurrencyLimit(1, queue=50, max_wait_s=60.0)) as setup:
        patient = rpcfw.with_options(setup.shop, timeout_s=60.0)
        for _ in range(2):  # each works for a tenth of a second, and half of them wait for more than one
            await asyncio.gather(*(patient.work(0.1) for _ in range(20)))
        with pytest.raises(RpcError):
            await hasty(setup, 0.5).work(1.0)
        error = await refusal_of(hasty(setup, 0.5).work(0.1))
        assert "median duration is 1 s" in error.message


@virtual_time
async def test_calls_without_a_deadline_and_streams_pass() -> None:
    async with LimitedServer(LoadShedding()) as setup:
        await learn(setup, 1.0)
        client = setup.harness.connect(setup.harness.servers[0], middleware=[], timeout_s=None)
        for _ in range(3):
            await client.stub(Shop).work(1.0)
        setup.service.gate.set()
        for _ in range(30):
            assert [item async for item in hasty(setup, 0.5).count(1)] == [1, 2]
