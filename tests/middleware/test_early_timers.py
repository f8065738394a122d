"""A caller that sleeps for `retry_after_s` is admitted, even if its timer fires early, as uvloop's can."""

import asyncio
import contextlib

import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw.breaker import ConsecutiveFailures, Recovery
from rpcfw.limiter.refusal import has_run_out
from rpcfw.middleware import RateLimit
from tests.support.harness import Harness
from tests.support.virtual_time import virtual_time

EARLY_S = 0.002


@rpcfw.service("tests.early.Stock")
class Stock:
    calls = 0

    @rpcfw.idempotent
    async def left(self, failures: int = 0) -> int:
        self.calls += 1
        if self.calls <= failures:
            raise RpcError(Code.UNAVAILABLE, "as requested")
        return 3


@contextlib.asynccontextmanager
async def stock(*middleware, retry=None, **options):
    harness = Harness("mem")
    server = await harness.serve(Stock(), middleware=middleware)
    yield harness.connect(server, retry=retry, **options).stub(Stock)
    await harness.close()


async def retry_after_s(call):
    with pytest.raises(RpcError) as caught:
        await call
    return caught.value.details["retry_after_s"]


async def admitted(stub, count):
    results = await asyncio.gather(*(stub.left() for _ in range(count)), return_exceptions=True)
    return results.count(3)


@pytest.mark.parametrize("rate", [1, 47, 200, 700, 5000])
@virtual_time
async def test_rate_limit_admits_a_caller_that_wakes_early(rate):
    async with stock(RateLimit(rate, burst=1)) as stub:
        await stub.left()
        for _ in range(5):
            await asyncio.sleep(await retry_after_s(stub.left()) - EARLY_S)
            assert await stub.left() == 3


@pytest.mark.both_loops
async def test_rate_limit_admits_a_caller_that_sleeps_in_real_time():
    async with stock(RateLimit(97, burst=1)) as stub:
        for _ in range(10):
            try:
                while True:
                    await stub.left()
            except RpcError as error:
                await asyncio.sleep(error.details["retry_after_s"])
            assert await stub.left() == 3


@pytest.mark.parametrize("rate", [10, 5000])
@virtual_time
async def test_early_callers_raise_neither_the_burst_nor_the_rate(rate):
    async with stock(RateLimit(rate, burst=5)) as stub:
        assert await admitted(stub, 20) == 5
        total = 0
        for _ in range(200):
            await asyncio.sleep(0.1 / rate)
            total += await admitted(stub, 2)
        assert total == 20


@virtual_time
async def test_rate_limit_reports_the_exact_delay():
    async with stock(RateLimit(10, burst=1)) as stub:
        await stub.left()
        assert await retry_after_s(stub.left()) == pytest.approx(0.1)


def open_for_a_second():
    return rpcfw.ClusterOptions(breaker=lambda: ConsecutiveFailures(1, recovery=Recovery(1, max_open_s=1)))


@virtual_time
async def test_open_breaker_admits_a_caller_that_wakes_early():
    async with stock(cluster=open_for_a_second()) as stub:
        with pytest.raises(RpcError, match="as requested"):
            await stub.left(failures=1)
        await asyncio.sleep(await retry_after_s(stub.left()) - EARLY_S)
        assert await stub.left() == 3


@virtual_time
async def test_client_reconnects_for_a_caller_that_wakes_early():
    harness = Harness("mem")
    async with rpcfw.connect("mem://late", transports=harness.transports, retry=None) as client:
        with pytest.raises(RpcError):
            await client.stub(Stock).left()
        wait_s = await retry_after_s(client.stub(Stock).left())
        await harness.serve(Stock(), listen="mem://late")
        await asyncio.sleep(wait_s - EARLY_S)
        assert await client.stub(Stock).left() == 3
    await harness.close()


def test_short_call_that_is_cancelled_a_clock_step_early_has_run_out():
    call = rpcfw.Call(rpcfw.spec_of(Stock).methods["left"], (), deadline=0.01)
    assert has_run_out(call, began_at=0, now=0.009)
    assert not has_run_out(call, began_at=0, now=0.005)
