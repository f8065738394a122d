"""The queue of `ConcurrencyLimit`: ordering, wait limits and cancellation."""

from __future__ import annotations

import asyncio

import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw.limiter import Priority
from rpcfw.middleware.concurrency import ConcurrencyLimit
from tests.middleware.overload.shop import LimitedServer, Shop, cancel, refusal_of
from tests.support.harness import until
from tests.support.virtual_time import now, virtual_time


@virtual_time
async def test_waiters_are_served_in_arrival_order() -> None:
    limit = ConcurrencyLimit(1, queue=5, max_wait_s=10.0)
    async with LimitedServer(limit) as setup:
        names = [str(number) for number in range(6)]
        assert await asyncio.gather(*(setup.shop.work(0.1, name) for name in names)) == names
        assert setup.service.began == names
        assert setup.service.most == 1
        assert (limit.running, limit.waiting) == (0, 0)


@virtual_time
async def test_higher_priorities_are_served_first_and_evict_lower_ones() -> None:
    limit = ConcurrencyLimit(1, queue=3, max_wait_s=10.0)
    async with LimitedServer(limit) as setup:
        (running,) = await setup.fill(1)
        waiting = {
            name: asyncio.ensure_future(rpcfw.with_options(setup.shop, metadata=priority.metadata).wait(name))
            for name, priority in [
                ("low", Priority.SHEDDABLE),
                ("late low", Priority.SHEDDABLE),
                ("middle", Priority.NORMAL),
                ("high", Priority.CRITICAL),
            ]
        }
        error = await refusal_of(waiting.pop("late low"))
        assert "higher-priority call" in error.message
        setup.service.gate.set()
        await asyncio.gather(running, *waiting.values())
        assert setup.service.began == ["0", "high", "middle", "low"]


@virtual_time
async def test_a_call_waits_no_longer_than_it_may() -> None:
    limit = ConcurrencyLimit(1, queue=5, max_wait_s=0.3)
    async with LimitedServer(limit) as setup:
        tasks = await setup.fill(1)
        began = now()
        error = await refusal_of(setup.shop.wait())
        assert now() - began == pytest.approx(0.3, abs=0.01)
        assert "0.3 s" in error.message
        assert limit.waiting == 0
        await cancel(tasks)
        await setup.harness.settle()


@virtual_time
async def test_a_call_waits_for_half_of_its_time_at_the_most_so_that_another_server_can_still_take_it() -> (
    None
):
    async with LimitedServer(ConcurrencyLimit(1, queue=5, max_wait_s=60.0)) as setup:
        tasks = await setup.fill(1)
        began = now()
        await refusal_of(rpcfw.with_options(setup.shop, timeout_s=1.0).wait())
        assert now() - began == pytest.approx(0.5, abs=0.01)
        await cancel(tasks)
        await setup.harness.settle()


@virtual_time
async def test_a_call_that_cannot_get_a_slot_in_time_is_rejected_at_once() -> None:
    async with LimitedServer(ConcurrencyLimit(1, queue=50, max_wait_s=60.0)) as setup:
        tasks = [asyncio.ensure_future(setup.shop.work(0.5, str(number))) for number in range(10)]
        await asyncio.sleep(2.1)  # four have ended, in two seconds
        began = now()
        error = await refusal_of(rpcfw.with_options(setup.shop, timeout_s=4.0).work(0.0))
        assert now() == began
        assert "the expected wait is 3 s" in error.message
        assert await rpcfw.with_options(setup.shop, timeout_s=20.0).work(0.0, "patient") == "patient"
        await asyncio.gather(*tasks)


@virtual_time
async def test_a_cancelled_call_leaves_the_queue_at_once_and_blocks_no_other() -> None:
    limit = ConcurrencyLimit(1, queue=5, max_wait_s=60.0)
    async with LimitedServer(limit) as setup:
        (running,) = await setup.fill(1)
        waiting = [asyncio.ensure_future(setup.shop.wait(f"w{number}")) for number in range(3)]
        await until(lambda: limit.waiting == 3)
        await cancel(waiting[:2])
        await until(lambda: limit.waiting == 1)
        setup.service.gate.set()
        await asyncio.gather(running, waiting[2])
        assert setup.service.began == ["0", "w2"]
        assert (limit.running, limit.waiting) == (0, 0)


@virtual_time
async def test_a_call_cancelled_as_it_gets_its_slot_passes_it_on() -> None:
    limit = ConcurrencyLimit(1, queue=5, max_wait_s=60.0)
    gate, began = asyncio.Event(), list[str]()
    method = rpcfw.spec_of(Shop).methods["wait"]

    async def handle(call: rpcfw.Call) -> None:
        began.append(call.arguments[0])
        await gate.wait()

    handler = limit(handle)

    async def make_first() -> None:
        await handler(rpcfw.Call(method, ("first",)))
        second.cancel()  # its turn has just come, and it does not know yet

    first = asyncio.ensure_future(make_first())
    await until(lambda: began)
    second, third = (
        asyncio.ensure_future(handler(rpcfw.Call(method, (name,)))) for name in ("second", "third")
    )
    await until(lambda: limit.waiting == 2)
    gate.set()
    await first
    with pytest.raises(asyncio.CancelledError):
        await second
    await third
    assert began == ["first", "third"]
    assert (limit.running, limit.waiting) == (0, 0)


@virtual_time
async def test_without_a_queue_no_call_waits() -> None:
    async with LimitedServer(ConcurrencyLimit(1)) as setup:
        tasks = await setup.fill(1)
        began = now()
        error = await refusal_of(setup.shop.wait())
        assert now() == began
        assert error.message == (
            "tests.Shop/wait: 1 of 1 slots are in use; retry later or on another server, or increase max_running"
        )
        await cancel(tasks)
        await setup.harness.settle()


@pytest.mark.parametrize(
    ("options", "word"),
    [({"max_running": 0}, "max_running"), ({"queue": -1}, "queue"), ({"max_wait_s": 0.0}, "max_wait_s")],
)
def test_invalid_options_are_rejected_by_name(options: dict[str, float], word: str) -> None:
    with pytest.raises(ValueError, match=word):
        ConcurrencyLimit(**{"max_running": 1, **options})  # type: ignore[arg-type]


@virtual_time
async def test_on_a_client_it_limits_calls_in_flight() -> None:
    async with LimitedServer() as setup:
        limit = ConcurrencyLimit(2)
        client = setup.harness.connect(setup.harness.servers[0], middleware=[limit])
        shop = client.stub(Shop)
        tasks = [asyncio.ensure_future(shop.wait(str(number))) for number in range(2)]
        await until(lambda: setup.service.inside == 2)
        with pytest.raises(RpcError) as refused:
            await shop.wait()
        assert (refused.value.code, refused.value.executed) == (Code.RESOURCE_EXHAUSTED, False)
        stream = shop.count(1)
        setup.service.gate.set()
        await asyncio.gather(*tasks)
        assert await anext(stream) == 1
        assert limit.running == 1
        await stream.aclose()  # type: ignore[attr-defined]
        assert limit.running == 0
