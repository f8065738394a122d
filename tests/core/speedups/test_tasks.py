"""A handler's task is as `asyncio` has it, whether it was made for it or kept from the last one."""

from __future__ import annotations

import asyncio
import io
import subprocess
import sys
from asyncio.tasks import _enter_task, _leave_task  # type: ignore[attr-defined]  # what a nested loop needs
from contextvars import ContextVar
from types import CoroutineType
from typing import Any

import pytest

import rpcfw
from rpcfw._core.speedups import choice

NUMBER: ContextVar[int] = ContextVar("number")


@rpcfw.service
class Tasks:
    """Handlers that look at tasks."""

    def __init__(self) -> None:
        self.others: set[asyncio.Task[Any]] = set()
        self.future: asyncio.Future[int] | None = None
        self.waiting: asyncio.Task[Any] | None = None

    async def quick(self) -> None:
        pass

    async def look(self) -> int:
        """How often this task is among all; keeps the others of this service."""
        task, tasks = asyncio.current_task(), asyncio.all_tasks()
        self.others |= {each for each in tasks if each is not task and each.get_name().startswith("Tasks/")}
        return sum(each is task for each in tasks)

    async def cancel_others(self) -> None:
        await self.look()
        for task in self.others:
            task.cancel()

    async def look_later(self) -> int:
        await asyncio.sleep(0)
        return await self.look()

    async def contexts(self, number: int) -> list[int | None]:
        """What its task's context says before it has waited, and after that."""
        NUMBER.set(number)
        task: Any = asyncio.current_task()
        before = task.get_context().get(NUMBER)
        await asyncio.sleep(0)
        return [before, task.get_context().get(NUMBER)]

    async def shared(self) -> int:
        """Waits for the same future as others do."""
        if self.future is None:
            self.future = asyncio.get_running_loop().create_future()
            asyncio.get_running_loop().call_later(0, self.future.set_result, 7)
        return await self.future

    async def wait(self) -> None:
        self.waiting = asyncio.current_task()
        await asyncio.Event().wait()

    async def close(self) -> list[str]:
        """What it is told that closes its own coroutine, before it has waited and after that."""
        run: Any = asyncio.current_task()
        errors = []
        for _ in range(2):
            for end in (run.get_coro().close, lambda: run.get_coro().send(None)):
                try:
                    end()
                except ValueError as error:
                    errors.append(str(error))
            await asyncio.sleep(0)
        return errors

    async def cancelled(self) -> str:
        task = asyncio.current_task()
        assert task is not None
        task.cancel("enough")
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError as error:
            task.uncancel()
            return str(error)
        return ""


async def test_a_handlers_task_is_among_all_tasks_while_it_runs_and_no_other_is() -> None:
    tasks = Tasks()
    async with rpcfw.serve(tasks) as server, rpcfw.connect(server.endpoint) as client:
        stub = client.stub(Tasks)
        for _ in range(3):
            await stub.quick()
            assert [await stub.look(), await stub.look_later()] == [1, 1]
        assert not tasks.others


async def test_cancelling_all_other_tasks_does_not_affect_later_calls() -> None:
    async with rpcfw.serve(Tasks()) as server, rpcfw.connect(server.endpoint) as client:
        stub = client.stub(Tasks)
        await stub.cancel_others()
        await asyncio.gather(stub.quick(), stub.cancel_others())  # in one read
        await stub.quick()


async def test_handlers_that_begin_together_wait_for_one_future() -> None:
    async with rpcfw.serve(Tasks()) as server, rpcfw.connect(server.endpoint) as client:
        stub = client.stub(Tasks)
        await stub.quick()
        assert await asyncio.gather(*(stub.shared() for _ in range(5))) == [7] * 5


async def test_a_handler_cancelled_before_its_first_await_receives_the_reason() -> None:
    async with rpcfw.serve(Tasks()) as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(Tasks).cancelled() == "enough"


@rpcfw.service
class Nesting:
    """A handler that runs the loop, as nest_asyncio allows and notebooks do."""

    is_open = False

    async def wait(self) -> bool:
        """Whether `open` was called while this ran the loop."""
        loop: Any = asyncio.get_running_loop()
        task: Any = asyncio.current_task()
        ready = len(loop._ready)
        _leave_task(loop, task)
        for _ in range(20):
            loop.call_soon(int)  # so that it does not wait for anything else
            loop._run_once()
        while len(loop._ready) < ready:  # the outer turn has counted them
            loop.call_soon(int)
        _enter_task(loop, task)
        return self.is_open

    async def open(self) -> None:
        self.is_open = True


async def test_a_handler_that_runs_the_loop_does_not_hold_up_its_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(asyncio, "_nest_patched", True, raising=False)
    async with rpcfw.serve(Nesting()) as server, rpcfw.connect(server.endpoint) as client:
        stub = client.stub(Nesting)
        assert await asyncio.gather(stub.wait(), stub.open()) == [True, None]


async def test_a_call_is_answered_if_its_handler_coroutine_is_closed() -> None:
    tasks = Tasks()
    async with rpcfw.serve(tasks) as server, rpcfw.connect(server.endpoint) as client:
        call = asyncio.create_task(client.stub(Tasks).wait())
        while tasks.waiting is None:
            await asyncio.sleep(0)
        run: Any = tasks.waiting.get_coro()
        run.close()
        with pytest.raises(rpcfw.RpcError, match="GeneratorExit"):
            await call
        tasks.waiting.cancel()


async def test_a_handler_cannot_end_or_resume_its_own_coroutine() -> None:
    async with rpcfw.serve(Tasks()) as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(Tasks).close() == ["coroutine already executing"] * 4


async def test_a_task_knows_the_context_of_its_handler() -> None:
    async with rpcfw.serve(Tasks()) as server, rpcfw.connect(server.endpoint) as client:
        stub = client.stub(Tasks)
        assert [await stub.contexts(number) for number in (1, 2)] == [[1, 1], [2, 2]]


async def test_the_tasks_of_a_waiting_call_run_native_coroutines() -> None:
    """`python -m asyncio ps` reads the memory of each task's coroutine, and fails if that has another type."""
    tasks = Tasks()
    async with rpcfw.serve(tasks) as server, rpcfw.connect(server.endpoint) as client:
        stub = client.stub(Tasks)
        for _ in range(50):  # the first calls of a stub take a slower path
            await stub.quick()
        call = asyncio.create_task(stub.wait())
        while tasks.waiting is None:
            await asyncio.sleep(0)
        assert all(asyncio.Task.get_coro(task).__class__ is CoroutineType for task in asyncio.all_tasks())
        graph = io.StringIO()
        asyncio.print_call_graph(tasks.waiting, file=graph)
        assert "Tasks.wait" in graph.getvalue()
        assert choice.compiled is None or "coro=<Tasks.wait()" in repr(tasks.waiting)
        call.cancel()


ABANDONED_LOOP = """
import asyncio, rpcfw

@rpcfw.service
class Stuck:
    async def wait(self) -> None:
        has_started.set()
        await asyncio.Event().wait()

async def main():
    server = await rpcfw.serve(Stuck()).start()
    asyncio.create_task(rpcfw.connect(server.endpoint).stub(Stuck).wait())
    await has_started.wait()

has_started, loop = asyncio.Event(), asyncio.new_event_loop()
loop.run_until_complete(main())
loop.close()
"""


def test_a_handler_of_an_abandoned_loop_is_collected_without_an_attempt_to_reply() -> None:
    done = subprocess.run([sys.executable, "-c", ABANDONED_LOOP], capture_output=True, text=True, check=True)
    assert "_carry" not in done.stderr
