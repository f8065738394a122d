"""An exception from a signal handler, such as Ctrl-C or a time limit, must reach the caller of a blocking stub.

Python ignores an exception in a weak reference's callback, and asyncio has such a callback for every task and async
generator. The caller's thread must therefore never free one.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import sys
import threading
import traceback
import weakref
from collections.abc import AsyncIterator

import pytest

import rpcfw.blocking
from rpcfw._client.loop_thread import LoopThread


def plain_loop():
    return asyncio.new_event_loop()


def loop_with_task_factory():
    loop = asyncio.new_event_loop()
    loop.set_task_factory(lambda loop, coroutine, **options: asyncio.Task(coroutine, loop=loop, **options))
    return loop


@pytest.mark.parametrize("outcome", ["at once", "result", "error", "cancelled"])
@pytest.mark.parametrize("begin", [LoopThread.schedule, LoopThread.start], ids=["call", "future"])
@pytest.mark.parametrize("loop_factory", [plain_loop, loop_with_task_factory])
def test_the_task_of_a_call_is_freed_on_the_event_loop(loop_factory, begin, outcome):
    freed_by, has_started = [], threading.Event()

    async def work():
        weakref.finalize(asyncio.current_task(), lambda: freed_by.append(threading.current_thread().name))
        has_started.set()
        if outcome == "cancelled":
            await asyncio.Event().wait()
        if outcome != "at once":
            await asyncio.sleep(0)
        if outcome == "error":
            raise LookupError

    loop_thread = LoopThread(loop_factory)
    try:
        call = begin(loop_thread, work)
        has_started.wait()
        if outcome == "cancelled":
            call.cancel()
        errors = {"error": LookupError, "cancelled": concurrent.futures.CancelledError}
        if outcome in errors:
            with pytest.raises(errors[outcome]):
                loop_thread.wait(call)
        else:
            loop_thread.wait(call)
        for _ in range(3):  # the loop finishes with the task while the caller still has the call
            loop_thread.run(lambda: asyncio.sleep(0))
        assert freed_by == ["rpcfw-client"]
    finally:
        loop_thread.close()


@pytest.mark.parametrize("begin", [LoopThread.schedule, LoopThread.start], ids=["call", "future"])
def test_a_cancellation_that_arrives_after_the_end_has_no_effect(begin):
    may_end, has_started, errors = threading.Event(), threading.Event(), []

    async def work():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        has_started.set()
        may_end.wait()  # blocks the loop, so that the cancellation is queued behind the end

    loop_thread = LoopThread(plain_loop)
    call = begin(loop_thread, work)
    has_started.wait()
    assert call.cancel()
    may_end.set()
    loop_thread.run(lambda: asyncio.sleep(0))
    loop_thread.close()
    assert errors == []


@rpcfw.service("tests.Numbers")
class Numbers:
    async def total(self, numbers: AsyncIterator[int]) -> int: ...

    def double(self, numbers: AsyncIterator[int]) -> AsyncIterator[int]: ...


@pytest.mark.parametrize("method", ["total", "double"])
def test_the_generator_of_an_upload_is_freed_on_the_event_loop(method):
    freed_by = []

    async def no_items():
        return
        yield

    async def answer(call):
        weakref.finalize(call.arguments[0], lambda: freed_by.append(threading.current_thread().name))
        assert [number async for number in call.arguments[0]] == [1, 2]
        return no_items() if method == "double" else ()

    with rpcfw.blocking.connect("mem://unused", middleware=[lambda _: answer]) as client:
        assert list(getattr(client.stub(Numbers), method)([1, 2])) == []
    assert freed_by == ["rpcfw-client"]


@rpcfw.service
class Rejecting:
    async def total(self, numbers: AsyncIterator[int]) -> int:
        await anext(numbers)
        raise rpcfw.RpcError(rpcfw.Code.INVALID_ARGUMENT, "no")


def passing_on(handler):
    async def pass_on(call):
        return await handler(call)

    return pass_on


@pytest.mark.parametrize("numbers", [[1], range(10**9)], ids=["ended", "endless"])
def test_freeing_the_error_of_an_upload_runs_no_python_code(numbers):
    functions = []
    with (
        rpcfw.blocking.serve(Rejecting()) as server,
        rpcfw.blocking.connect(server.endpoint, middleware=[passing_on]) as client,
    ):
        try:
            client.stub(Rejecting).total(numbers)
        except rpcfw.RpcError as error:
            kept = error
    variables = {
        frame.f_code.co_name: [*frame.f_locals] for frame, _ in traceback.walk_tb(kept.__traceback__.tb_next)
    }
    assert "call" in variables["pass_on"]  # the application's frames stay intact for a debugger
    sys.setprofile(lambda frame, event, _: event == "call" and functions.append(frame.f_code.co_qualname))
    del kept
    sys.setprofile(None)
    assert functions == []
