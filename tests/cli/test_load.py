"""The load loops of `rpcfw bench` in virtual time: scheduling, latency measurement and stopping."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable

import pytest

import rpcfw
from rpcfw._cli.bench.histogram import MAX_RELATIVE_ERROR
from rpcfw._cli.bench.load import Clock, Load, LoadPlan, share
from rpcfw._cli.bench.results import MAX_ERRORS, OTHER_ERRORS, Results, merged
from rpcfw.testing import run

Call = Callable[[Results], Awaitable[object]]


class LoopClock:
    """The running loop's time, which is virtual here."""

    def now(self) -> float:
        return asyncio.get_running_loop().time()

    async def wait(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


class Endless:
    """A stream that yields an item ten times a second, and never ends."""

    async def call(self, results: Results) -> None:
        while True:
            await asyncio.sleep(0.1)
            results.items += 1


class Recorder:
    """A service as a load sees it: when calls began, after how long each ends."""

    def __init__(self, takes_s: Callable[[float], float] = lambda _: 0.0) -> None:
        self.began: list[float] = []
        self._takes_s = takes_s
        self._zero = asyncio.get_running_loop().time()

    async def call(self, results: Results) -> None:
        now = asyncio.get_running_loop().time() - self._zero
        self.began.append(now)
        await asyncio.sleep(self._takes_s(now))


async def loaded(call: Call, plan: LoadPlan, clock: Clock | None = None) -> Results:
    load = Load(call, plan, clock or LoopClock())
    await load.run()
    return load.results


def test_a_closed_loop_keeps_the_configured_number_of_calls_in_flight() -> None:
    async def main() -> None:
        recorder = Recorder(lambda _: 0.1)
        results = await loaded(recorder.call, LoadPlan(4, seconds=9.95))
        assert results.latencies.count == results.calls == 400
        assert results.elapsed_s == pytest.approx(10.0)
        assert results.latencies.percentile(99) == pytest.approx(0.1, rel=MAX_RELATIVE_ERROR)
        assert recorder.began == pytest.approx([n // 4 * 0.1 for n in range(400)])

    run(main)


@pytest.mark.parametrize(("in_flight", "calls"), [(4, 10), (16, 10), (1, 1)])
def test_a_closed_loop_ends_after_the_configured_number_of_calls(in_flight: int, calls: int) -> None:
    async def main() -> None:
        recorder = Recorder(lambda now: 0.1 + now / 10)
        results = await loaded(recorder.call, LoadPlan(in_flight, calls=calls))
        assert len(recorder.began) == results.calls == calls

    run(main)


def test_an_open_loop_begins_calls_at_their_times_however_long_they_take() -> None:
    async def main() -> None:
        recorder = Recorder(lambda _: 7.0)
        results = await loaded(recorder.call, LoadPlan(1000, rate=20, seconds=10))
        assert recorder.began == pytest.approx([number / 20 for number in range(200)])
        assert results.calls == 200
        assert results.latencies.min == pytest.approx(7.0)
        assert results.latencies.max == pytest.approx(7.0)
        assert results.delays.max < 1e-6
        assert results.elapsed_s == pytest.approx(199 / 20 + 7)

    run(main)


def test_the_open_loop_counts_a_stall_of_the_server_for_all_calls_that_were_due() -> None:
    async def main() -> None:
        recorder = Recorder(lambda now: 4.0 - now if 2.0 <= now < 4.0 else 0.001)
        results = await loaded(recorder.call, LoadPlan(1000, rate=10, seconds=10))
        # those due at 2.0, 2.1 ... 3.9 waited 2.0, 1.9 ... 0.1 s: a fifth of all, evenly spread
        assert results.latencies.percentile(79.9) == pytest.approx(0.001, rel=MAX_RELATIVE_ERROR)
        for late in range(1, 21):
            percent = 80 + late
            assert results.latencies.percentile(percent) == pytest.approx(late / 10, rel=MAX_RELATIVE_ERROR)

    run(main)


class Pausing(LoopClock):
    """The clock of a client that stands still once, as for a collection of garbage: it wakes late."""

    def __init__(self, at: float, seconds: float) -> None:
        self._at = self.now() + at
        self._seconds = seconds

    async def wait(self, seconds: float) -> None:
        paused = self._seconds if self.now() + seconds >= self._at else 0.0
        self._seconds -= paused
        await asyncio.sleep(seconds + paused)


def test_latency_includes_the_clients_delay_from_the_scheduled_start() -> None:
    async def main() -> None:
        recorder = Recorder(lambda _: 0.01)
        results = await loaded(
            recorder.call, LoadPlan(1000, rate=10, seconds=10), Pausing(at=5.0, seconds=1.0)
        )
        assert results.calls == len(recorder.began) == 100
        assert results.delays.max == pytest.approx(1.0)
        assert results.latencies.max == pytest.approx(1.01)
        assert [began for began in recorder.began if 4.95 < began < 6.05] == pytest.approx([6.0] * 11)
        assert recorder.began[-1] == pytest.approx(9.9)  # back on schedule

    run(main)


def test_the_open_loop_reports_calls_that_it_could_not_start() -> None:
    async def main() -> None:
        recorder = Recorder(lambda _: 0.95)
        results = await loaded(recorder.call, LoadPlan(3, rate=10, seconds=2))
        assert recorder.began == pytest.approx([0.0, 0.1, 0.2, 1.0, 1.1, 1.2])
        assert (results.calls, results.not_started) == (6, 14)

    run(main)


@pytest.mark.parametrize(
    ("seconds", "calls", "scheduled"), [(2, None, 20), (2, 7, 7), (0.5, 7, 5), (None, 7, 7)]
)
def test_the_open_loop_ends_at_the_first_of_its_limits(
    seconds: float | None, calls: int | None, scheduled: int
) -> None:
    async def main() -> None:
        plan = LoadPlan(100, rate=10, seconds=seconds, calls=calls)
        assert plan.scheduled == scheduled
        assert (await loaded(Recorder().call, plan)).calls == scheduled

    run(main)


@pytest.mark.parametrize("processes", [1, 2, 3, 7])
def test_a_plan_is_divided_without_a_remainder(processes: int) -> None:
    closed = share(LoadPlan(16, calls=1000), processes)
    assert sum(plan.in_flight for plan in closed) == 16
    assert sum(plan.calls or 0 for plan in closed) == 1000
    opened = share(LoadPlan(16, rate=10, seconds=2.5), processes)
    assert sum(plan.rate or 0 for plan in opened) == pytest.approx(10)
    assert sum(plan.scheduled or 0 for plan in opened) == 25


def test_shared_schedules_interleave() -> None:
    async def main() -> None:
        recorder = Recorder()
        plans = share(LoadPlan(16, rate=10, seconds=2), 4)
        results = merged(await asyncio.gather(*(loaded(recorder.call, plan) for plan in plans)))
        assert sorted(recorder.began) == pytest.approx([number / 10 for number in range(20)])
        assert results.calls == 20

    run(main)


@pytest.mark.parametrize("plan", [LoadPlan(8, seconds=60), LoadPlan(8, rate=4, seconds=60)])
def test_a_stopped_load_counts_running_calls_as_unfinished(plan: LoadPlan) -> None:
    async def main() -> None:
        began: list[float] = []

        async def call(results: Results) -> None:
            began.append(asyncio.get_running_loop().time())
            await asyncio.sleep(100 if len(began) > 3 else 0.01)

        load = Load(call, plan, LoopClock())
        running = asyncio.create_task(load.run())
        await asyncio.sleep(1.6)
        load.stop()
        await running
        assert load.results.calls == 3
        assert load.results.unfinished == len(began) - 3 > 0
        assert load.results.elapsed_s == pytest.approx(1.6, abs=0.3)
        assert len(asyncio.all_tasks()) == 1

    run(main)


def test_an_open_loop_that_is_stopped_or_rejected_does_not_wait_for_the_next_call() -> None:
    async def main() -> None:
        began = asyncio.get_running_loop().time()
        load = Load(Recorder().call, LoadPlan(8, rate=0.001, calls=10), LoopClock())
        running = asyncio.create_task(load.run())
        await asyncio.sleep(1.0)
        load.stop()
        await running
        assert (load.results.calls, load.results.unfinished) == (1, 0)
        refusal = rpcfw.RpcError(rpcfw.Code.UNIMPLEMENTED, "no")
        with pytest.raises(rpcfw.RpcError, match="no"):
            await loaded(Failing([refusal]).call, LoadPlan(8, rate=0.001, calls=10))
        assert asyncio.get_running_loop().time() - began < 2.0

    run(main)


@pytest.mark.parametrize("plan", [LoadPlan(8, seconds=60), LoadPlan(8, rate=4, seconds=60)])
def test_a_load_that_is_cancelled_leaves_no_call_behind(plan: LoadPlan) -> None:
    async def main() -> None:
        load = Load(Recorder(lambda _: 1000.0).call, plan, LoopClock())
        running = asyncio.create_task(load.run())
        await asyncio.sleep(1.6)
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running
        await asyncio.sleep(0)
        assert len(asyncio.all_tasks()) == 1

    run(main)


@pytest.mark.parametrize("plan", [LoadPlan(4, seconds=2), LoadPlan(4, rate=100, seconds=2)])
def test_unfinished_calls_are_cancelled_after_the_grace_period(plan: LoadPlan) -> None:
    async def main() -> None:
        load = Load(Endless().call, plan, LoopClock(), grace_s=3.0)
        await load.run()
        results = load.results
        assert (results.calls, results.unfinished) == (0, 4)
        assert results.elapsed_s == pytest.approx(5.0, abs=0.05)
        assert results.items == pytest.approx(4 * 50, abs=4)
        assert len(asyncio.all_tasks()) == 1

    run(main)


@pytest.mark.parametrize("plan", [LoadPlan(4, seconds=2), LoadPlan(1000, rate=2, seconds=2)])
def test_calls_that_end_within_the_grace_are_waited_for(plan: LoadPlan) -> None:
    async def main() -> None:
        load = Load(Recorder(lambda _: 3.4).call, plan, LoopClock(), grace_s=3.0)
        await load.run()
        assert (load.results.calls, load.results.unfinished) == (4, 0)

    run(main)


def test_without_seconds_the_last_call_is_waited_for_however_long() -> None:
    async def main() -> None:
        load = Load(Recorder(lambda _: 1000.0).call, LoadPlan(2, calls=4), LoopClock(), grace_s=1.0)
        await load.run()
        assert (load.results.calls, load.results.unfinished) == (4, 0)

    run(main)


@dataclasses.dataclass
class Failing:
    """Raises these in turn, the last one for ever; None succeeds."""

    errors: list[Exception | None]

    async def call(self, results: Results) -> None:
        await asyncio.sleep(0.25)
        error = self.errors.pop(0) if len(self.errors) > 1 else self.errors[0]
        if error is not None:
            raise error


class SoldOut(rpcfw.ServiceError):
    sku: str


def test_errors_are_counted_by_code_or_name_with_an_example_each() -> None:
    async def main() -> None:
        errors = [
            None,
            rpcfw.RpcError(rpcfw.Code.INTERNAL, "first"),
            rpcfw.RpcError(rpcfw.Code.INTERNAL, "second"),
        ]
        results = await loaded(Failing([*errors, SoldOut("tea"), None]).call, LoadPlan(1, calls=8))
        assert (results.calls, results.failed, results.latencies.count) == (8, 3, 5)
        told = {name: (failures.count, failures.example) for name, failures in results.errors.items()}
        assert told == {"INTERNAL": (2, "first"), "SoldOut": (1, "sku='tea'")}
        assert results.errors["INTERNAL"].total_s == pytest.approx(0.5)

    run(main)


@pytest.mark.parametrize("plan", [LoadPlan(1, seconds=60), LoadPlan(1, rate=2, seconds=60)])
def test_a_permanent_rejection_of_the_first_call_ends_the_load(plan: LoadPlan) -> None:
    async def main() -> None:
        refusal = rpcfw.RpcError(rpcfw.Code.INVALID_ARGUMENT, "no")
        service = Failing([refusal])
        began = asyncio.get_running_loop().time()
        with pytest.raises(rpcfw.RpcError, match="no"):
            await loaded(service.call, plan)
        assert asyncio.get_running_loop().time() - began < 1.0
        later = await loaded(Failing([None, refusal]).call, dataclasses.replace(plan, seconds=2))
        assert later.failed == later.calls - 1 > 1

    run(main)


def test_calls_that_cannot_even_be_sent_are_not_made_as_fast_as_they_fail() -> None:
    async def main() -> None:
        async def call(results: Results) -> None:
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "nobody there", executed=False)

        results = await loaded(call, LoadPlan(2, seconds=1))
        assert 10 <= results.failed <= 300

    run(main)


def test_the_number_of_distinct_errors_is_bounded() -> None:
    results = Results()
    for number in range(MAX_ERRORS + 5):
        results.fail(type(f"Error{number}", (Exception,), {})("x"), 0.0)
    assert len(results.errors) == MAX_ERRORS + 1
    assert results.errors[OTHER_ERRORS].count == 5
    assert merged([results, results]).failed == 2 * (MAX_ERRORS + 5)
