"""The compiled core's futures, where `await` and tasks see them."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import Callable
from typing import Any

import pytest

from rpcfw._core.speedups import choice


@pytest.fixture(params=["compiled", "asyncio"])
def create(request: pytest.FixtureRequest) -> Callable[[], Any]:
    """Return a future factory, so that the same tests cover asyncio's futures and ours."""

    def make() -> Any:
        loop = asyncio.get_running_loop()
        if request.param == "asyncio" or choice.futures is None:
            return loop.create_future()
        return choice.futures.Futures(loop).create()

    return make


async def wait_for(future: Any) -> Any:
    return await future


@pytest.mark.parametrize(
    "value", [None, 7, (1, 2), ValueError("a result")], ids=["none", "int", "tuple", "error"]
)
async def test_a_task_gets_the_result_before_or_after_it_waits(
    create: Callable[[], Any], value: object
) -> None:
    for waits_first in (False, True):
        future = create()
        task = asyncio.ensure_future(wait_for(future))
        if waits_first:
            await asyncio.sleep(0)
        future.set_result(value)
        assert await task is value


async def test_an_error_is_raised_where_the_task_waits(create: Callable[[], Any]) -> None:
    future = create()
    task = asyncio.ensure_future(wait_for(future))
    await asyncio.sleep(0)
    future.set_exception(ValueError("out of tea"))
    with pytest.raises(ValueError, match="out of tea"):
        await task


async def test_a_task_is_cancelled_with_its_message_and_the_future_with_it(create: Callable[[], Any]) -> None:
    future = create()
    task = asyncio.ensure_future(wait_for(future))
    await asyncio.sleep(0)
    assert task.cancel("enough")
    with pytest.raises(asyncio.CancelledError, match="enough"):
        await task
    assert future.cancelled()
    with pytest.raises(asyncio.InvalidStateError):
        future.set_result(1)


async def test_each_task_that_was_waiting_continues_in_its_own_context_and_in_order(
    create: Callable[[], Any],
) -> None:
    if choice.futures is None:
        return
    futures = choice.futures.Futures(asyncio.get_running_loop())
    made, order = [futures.create() for _ in range(5)], list[tuple[int, str | None]]()

    async def wait(number: int) -> None:
        await made[number]
        task = asyncio.current_task()
        order.append((number, task.get_name() if task else None))

    tasks = [asyncio.create_task(wait(number), name=f"task {number}") for number in range(5)]
    await asyncio.sleep(0)
    for future in made:
        future.set_result(None)
    await asyncio.gather(*tasks)
    assert order == [(number, f"task {number}") for number in range(5)]


@pytest.mark.usefixtures("small_heap")
async def test_a_future_is_freed_with_its_task(create: Callable[[], Any]) -> None:
    class Result:
        pass

    future = create()
    task = asyncio.ensure_future(wait_for(future))
    await asyncio.sleep(0)
    result = Result()
    seen = weakref.ref(result)
    future.set_result(result)
    del result
    await task
    del task, future
    await asyncio.sleep(0)  # the loop lets go of its callbacks
    gc.collect()
    assert seen() is None


def test_an_interrupt_in_one_task_leaves_the_others_to_be_woken() -> None:
    """The behavior matches that of one callback per task."""
    if choice.futures is None:
        return
    loop = asyncio.new_event_loop()
    futures = choice.futures.Futures(loop)
    made = [futures.create() for _ in range(3)]

    async def wait(number: int) -> int:
        await made[number]
        if number == 1:
            raise KeyboardInterrupt
        return number

    tasks = [loop.create_task(wait(number)) for number in range(3)]
    loop.call_soon(lambda: [future.set_result(None) for future in made])
    with pytest.raises(KeyboardInterrupt):
        loop.run_forever()
    assert loop.run_until_complete(tasks[2]) == 2
    with pytest.raises(KeyboardInterrupt):
        tasks[1].result()
    loop.close()


def test_a_cancellation_that_the_loop_rejects_leaves_the_others_to_be_woken() -> None:
    """In debug mode, the loop rejects calls from another thread."""
    if choice.futures is None:
        return
    loop = asyncio.new_event_loop()
    loop.set_debug(True)
    futures = choice.futures.Futures(loop)
    first, second = futures.create(), futures.create()

    async def main() -> bool:
        tasks = [asyncio.create_task(wait_for(future)) for future in (first, second)]
        await asyncio.sleep(0)
        with pytest.raises(RuntimeError, match="thread-safe"):
            await asyncio.to_thread(tasks[0].cancel)
        second.set_result(2)
        for _ in range(3):
            await asyncio.sleep(0)
        return tasks[1].done()

    assert loop.run_until_complete(main())
    loop.close()


def test_a_task_that_runs_the_loop_may_wait_for_one_that_is_woken_with_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Notebooks allow nested loops through nest_asyncio."""
    if choice.futures is None:
        return
    monkeypatch.setattr(asyncio, "_nest_patched", True, raising=False)
    loop: Any = asyncio.new_event_loop()
    futures = choice.futures.Futures(loop)
    made, woken, meanwhile = [futures.create() for _ in range(3)], list[int](), list[int]()

    def wake_first(_: Any) -> None:
        while loop._ready:
            loop._ready.popleft()._run()  # as in a loop that runs within this callback
        meanwhile.extend(woken)
        loop.call_soon(loop.stop)

    made[0].add_done_callback(wake_first)
    made[1].add_done_callback(lambda _: woken.append(1))
    made[2].add_done_callback(lambda _: woken.append(2))
    for future in made:
        future.set_result(None)
    loop.run_forever()
    loop.close()
    assert meanwhile == [1, 2]
