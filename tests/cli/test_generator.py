"""The load generator's handling of calls that never end, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

import rpcfw
from rpcfw._cli.bench.generator import GRACE_S, BenchTarget, Generator
from rpcfw._cli.bench.load import LoadPlan
from rpcfw._cli.bench.results import Results
from rpcfw._client.client import DEFAULT_TIMEOUT_S
from rpcfw._core.interface import service_schema
from rpcfw.testing import Host, Simulation, simulate


@rpcfw.service("tests.Clocks")
class Clocks:
    """Nothing here ends."""

    async def ticks(self) -> AsyncIterator[int]:
        while True:
            await asyncio.sleep(0.1)
            yield 1

    async def silent(self) -> AsyncIterator[int]:
        await asyncio.Event().wait()
        yield 1

    @rpcfw.method(timeout_s=30.0)
    async def brief(self) -> AsyncIterator[int]:
        await asyncio.Event().wait()
        yield 1

    async def never(self) -> None:
        await asyncio.Event().wait()

    @rpcfw.method(timeout_s=30.0)
    async def patient(self) -> None:
        await asyncio.Event().wait()


class LoopClock:
    """The running loop's time, which is virtual here."""

    def now(self) -> float:
        return asyncio.get_running_loop().time()

    async def wait(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


def measured(method: str, timeout_s: float | None = None) -> tuple[float, Results]:
    """Four calls in flight for 2 s after a warm-up of 1 s: how long the warm-up took, and the results."""

    async def clocks(host: Host) -> None:
        async with rpcfw.serve(Clocks(), listen="tcp://0.0.0.0:7000") as server:
            await server.wait_closed()

    async def scenario(simulation: Simulation) -> tuple[float, Results]:
        simulation.host("clocks", clocks)
        schema = service_schema(rpcfw.spec_of(Clocks))
        target = BenchTarget("tcp://clocks:7000", schema, method, {}, {}, timeout_s)
        clock = LoopClock()
        async with Generator(target, LoadPlan(4, seconds=2), clock) as generator:
            began = clock.now()
            await generator.warm_up(1.0)
            warmed_s = clock.now() - began
            return warmed_s, await generator.measure(lambda _: None, 1.0)

    return simulate(scenario)


@pytest.mark.parametrize(("method", "items"), [("ticks", 4 * 10 * (2 + GRACE_S)), ("silent", 0)])
def test_an_endless_stream_is_cancelled_and_its_items_are_counted(method: str, items: float) -> None:
    warmed_s, results = measured(method)
    assert warmed_s == pytest.approx(1.0, abs=0.1)
    assert results.elapsed_s == pytest.approx(2 + GRACE_S, abs=0.1)
    assert (results.calls, results.unfinished) == (0, 4)
    assert results.items == pytest.approx(items, abs=8)


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("method", "timeout_s", "ends_s"),
    [
        ("never", None, DEFAULT_TIMEOUT_S),
        ("never", 1.5, 3.0),  # the second call of each began at 1.5 s
        ("patient", None, 30.0),
        ("brief", None, 30.0),
        ("ticks", 25.0, 25.0),
    ],
)
def test_a_call_with_a_deadline_ends_by_it_and_is_an_error(
    method: str, timeout_s: float | None, ends_s: float
) -> None:
    warmed_s, results = measured(method, timeout_s)
    assert warmed_s == pytest.approx(1.0, abs=0.1), "the warm-up waits for nothing"
    assert results.elapsed_s == pytest.approx(ends_s, abs=0.1)
    assert results.unfinished == 0
    assert list(results.errors) == ["DEADLINE_EXCEEDED"]
