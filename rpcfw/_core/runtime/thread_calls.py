"""Runs a coroutine on an event loop, for another thread that waits for its result.

Nothing that the waiting thread holds may keep the finished task alive. Freeing a task runs a weak reference's callback
in asyncio. If a signal handler raised an exception there, such as KeyboardInterrupt, Python would ignore it.
"""

import asyncio
import concurrent.futures
import contextlib
import threading
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from rpcfw._core.runtime.exits import end_process, ends_process
from rpcfw._core.runtime.tasks import task_starter


class ThreadCall[T]:
    """A coroutine that has been scheduled on the event loop of another thread.

    `asyncio.run_coroutine_threadsafe` does the same with two chained futures, a condition variable and two more loop
    iterations, which are a large part of the CPU time of a small call. This class ignores the loop's task factory.

    The event loop never waits for a lock of this class. It does for the lock of a `Future`, so a signal handler that
    makes a call would hang if it had interrupted a method of one.

    Args:
        coroutine: The coroutine to run.
        loop: The event loop of the other thread.
        on_end: The event loop calls it with the task, once `result` no longer blocks.
        is_eager: Whether the coroutine may start as soon as its task is created, which saves a loop iteration.
            Pass False if it must not overtake tasks or cancellations that were scheduled earlier.
    """

    _task: asyncio.Task[None] | None = None  # only set while it runs
    _result: T

    def __init__(
        self,
        coroutine: Awaitable[T],
        loop: asyncio.AbstractEventLoop,
        on_end: Callable[[object], None] | None,
        *,
        is_eager: bool,
    ) -> None:
        self._loop = loop
        self._error: BaseException | None = None
        self._running = threading.Lock()  # held until the coroutine has ended
        self._running.acquire()
        self._has_ended = False
        loop.call_soon_threadsafe(self._start, coroutine, on_end, is_eager)

    def result(self) -> T:
        """Wait for the coroutine, and return its result or raise its error. Call this method only once."""
        self._running.acquire()
        if self._error is None:
            return self._result
        try:
            raise self._error
        finally:
            self._error = None  # break the cycle: this object -> error -> traceback -> this frame

    def cancel(self) -> bool:
        """Ask the event loop to cancel the coroutine. Return False if it has already ended."""
        if self._has_ended:
            return False
        try:
            self._loop.call_soon_threadsafe(self._cancel_task)
        except RuntimeError:  # the loop has just been closed
            return False
        return True

    # These methods run on the event loop.

    def _start(
        self, coroutine: Awaitable[T], on_end: Callable[[object], None] | None, is_eager: bool
    ) -> None:
        # A task from `task_starter` enters `_run` even if it is cancelled at once, so the caller never waits forever.
        start_task = task_starter(self._loop, late=not is_eager)
        task = start_task(self._run(coroutine), loop=self._loop)
        if not self._has_ended:  # an eager task may have finished already
            self._task = task
        if on_end is not None:
            task.add_done_callback(on_end)

    def _cancel_task(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _run(self, coroutine: Awaitable[T]) -> None:
        try:
            self._result = await coroutine
        except asyncio.CancelledError:
            self._error = concurrent.futures.CancelledError()
            raise
        except BaseException as error:
            self._error = error
            if ends_process(error):  # the loop runs in the main thread, and a signal has interrupted it
                end_process(self._loop, error)
        finally:
            self._task = None
            self._has_ended = True
            self._running.release()
            del self  # break the cycle: this object -> error -> traceback -> this frame


def schedule_in_loop[T](
    coroutine: Coroutine[Any, Any, T],
    loop: asyncio.AbstractEventLoop,
    on_end: Callable[[object], None] | None = None,
    *,
    is_eager: bool,
) -> concurrent.futures.Future[T] | ThreadCall[T]:
    """Schedule a coroutine for which only the calling thread will wait. See `ThreadCall` for the arguments."""
    if loop.get_task_factory() is None:
        return ThreadCall(coroutine, loop, on_end, is_eager=is_eager)
    future = start_in_loop(coroutine, loop)  # the factory must create the task
    if on_end is not None:
        future.add_done_callback(on_end)
    return future


def start_in_loop[T](
    coroutine: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop
) -> concurrent.futures.Future[T]:
    """Do the work of `asyncio.run_coroutine_threadsafe`, but return a future that lets go of its finished task."""
    future = concurrent.futures.Future[T]()
    loop.call_soon_threadsafe(_FutureTask(loop).start, coroutine, future)
    return future


class _FutureTask:
    """Passes a task's outcome to a future of another thread, and that future's cancellation to the task."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._task: asyncio.Task[Any] | None = None

    def start[T](self, coroutine: Coroutine[Any, Any, T], future: concurrent.futures.Future[T]) -> None:
        try:
            self._task = self._loop.create_task(coroutine)
        except Exception as error:  # from a task factory
            if future.set_running_or_notify_cancel():
                future.set_exception(error)
            return
        self._task.add_done_callback(lambda task: self._end(task, future))
        future.add_done_callback(self._on_future_done)

    def _end[T](self, task: asyncio.Task[T], future: concurrent.futures.Future[T]) -> None:
        self._task = None
        if task.cancelled():
            future.cancel()
        if not future.set_running_or_notify_cancel():
            return
        if (error := task.exception()) is None:
            future.set_result(task.result())
        else:
            future.set_exception(error)

    def _on_future_done(self, future: concurrent.futures.Future[Any]) -> None:
        """Cancel the task if the future was cancelled. This runs in any thread, so it must not hold the task."""
        if future.cancelled():
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._cancel_task)

    def _cancel_task(self) -> None:
        if self._task is not None:
            self._task.cancel()
