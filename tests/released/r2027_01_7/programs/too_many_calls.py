"""Limits that refuse what is too much: as middleware, and the limiters by themselves."""

import asyncio

import rpcfw
from rpcfw.limiter import (
    PRIORITY,
    Concurrency,
    Gradient,
    LagMeter,
    Priority,
    RetryBudget,
    TokenBucket,
    Turns,
    priority_of,
)
from rpcfw.middleware import (
    AdaptiveLimit,
    Bulkhead,
    ConcurrencyLimit,
    LoadShedding,
    PropagatePriority,
    RateLimit,
    per_caller,
    per_method,
    per_service,
)
from rpcfw.testing.memory import in_memory


@rpcfw.service("shop.Search")
class Search:
    def __init__(self) -> None:
        self.go_on = asyncio.Event()

    async def find(self, text: str = "tea") -> int:
        await self.go_on.wait()
        return 7

    async def priority(self) -> int:
        return priority_of(rpcfw.current_call())


async def refused(middleware: rpcfw.Middleware, calls: int) -> list[rpcfw.RpcError]:
    """Of so many calls at a time those that are refused."""
    search = Search()
    async with in_memory(search, middleware=[middleware], client_middleware=[]) as client:
        calling = [asyncio.create_task(client.stub(Search).find()) for _ in range(calls)]
        for _ in range(100):
            await asyncio.sleep(0)
        search.go_on.set()
        outcomes = await asyncio.gather(*calling, return_exceptions=True)
    errors = [outcome for outcome in outcomes if isinstance(outcome, rpcfw.RpcError)]
    assert all(error.code is rpcfw.Code.RESOURCE_EXHAUSTED and error.executed is False for error in errors)
    return errors


async def as_middleware() -> None:
    limit = ConcurrencyLimit(2, queue=1, max_wait_s=10.0)
    assert len(await refused(limit, 5)) == 2
    assert (limit.running, limit.waiting) == (0, 0)
    gradient = Gradient(2, min_limit=1, max_limit=2, tolerance=1.5, target_lag_s=0.05, probe_s=15.0)
    adaptive = AdaptiveLimit(gradient, lag=LagMeter(), max_lag_s=10.0)
    assert len(await refused(adaptive, 5)) == 3
    assert (adaptive.limit, adaptive.running) == (2, 0)
    assert len(await refused(AdaptiveLimit(max_lag_s=None), 5)) == 0
    for key in (None, per_caller, per_method, per_service):
        rate = RateLimit(0.001, 2, key=key, max_keys=10)
        errors = await refused(rate, 3)
        assert len(errors) == 1
        assert errors[0].details["retry_after_s"] > 0
        assert rate.keys <= 1
    bulkhead = Bulkhead(4, share=0.5, shares={"shop.Reports": 0.1})
    assert len(await refused(bulkhead, 3)) == 1
    assert bulkhead.running("shop.Search") == 0
    assert len(await refused(LoadShedding(), 3)) == 0


async def priorities() -> None:
    assert Priority.CRITICAL < Priority.NORMAL < Priority.SHEDDABLE
    async with in_memory(Search(), client_middleware=[PropagatePriority(Priority.SHEDDABLE)]) as client:
        search = client.stub(Search)
        assert await search.priority() == Priority.SHEDDABLE
        critical = rpcfw.with_options(search, metadata=Priority.CRITICAL.metadata)
        assert await critical.priority() == Priority.CRITICAL
        assert PRIORITY in Priority.CRITICAL.metadata


async def by_themselves() -> None:
    slots = Concurrency(1, queue=1)
    assert slots.enter(Priority.NORMAL)
    assert not slots.enter()
    woken: list[str] = []
    ticket = slots.wait(Priority.NORMAL, lambda: woken.append("one"))
    assert ticket is not None
    assert (slots.limit, slots.queue, slots.running, slots.waiting, slots.is_awaited) == (1, 1, 1, 1, True)
    slots.leave(1.0)
    assert woken == ["one"]
    assert slots.ceiling(Priority.SHEDDABLE) == 1
    assert slots.expected_wait_s(Priority.NORMAL) >= 0

    bucket = TokenBucket(2.0, burst=1)
    assert (bucket.rate_per_s, bucket.burst) == (2.0, 1)
    assert bucket.take(1.0, n=1)
    assert not bucket.take(1.0)
    assert 0.4 < bucket.wait_s(1.0, n=1) < 0.6
    assert bucket.level(1.6) == 1

    budget = RetryBudget(ratio=0.1, reserve=1.0, window_s=10.0)
    assert (budget.ratio, budget.reserve) == (0.1, 1.0)
    budget.deposit(1.0, calls=1)
    assert budget.withdraw(1.0)
    assert not budget.withdraw(1.0)
    budget.refund()
    assert budget.tokens(1.0) <= budget.capacity

    gradient = Gradient(10)
    gradient.sample(1.0, 0.01, 5, dropped=False, lag_s=0.0, kind="find")
    assert (gradient.limit, gradient.min_limit, gradient.max_limit, gradient.probing) == (10, 1, 1000, False)
    gradient.floor_s(kind="find")

    lag = LagMeter(interval_s=0.05)
    lag.start()
    assert lag.measuring
    assert (lag.interval_s, lag.lag_s, lag.peak_s) == (0.05, 0.0, 0.0)
    lag.touch()
    lag.stop()
    loop = asyncio.get_running_loop()
    turns = Turns(target_s=0.01, interval_s=0.1)
    assert turns.enter(loop, loop.time(), tolerance=1.0)
    assert turns.late_s(loop.time()) >= 0


async def main() -> None:
    await as_middleware()
    await priorities()
    await by_themselves()


if __name__ == "__main__":
    asyncio.run(main())
