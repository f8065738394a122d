"""`ThreadCall` runs a coroutine on an event loop, for another thread that waits for its result."""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

from rpcfw._core.runtime.tasks import task_starter

T = TypeVar("T")


class ThreadCall(Generic[T]):
    """A coroutine that has been scheduled on the event loop of another thread.

    `asyncio.run_coroutine_threadsafe` does the same with two chained futures, a condition variable and two more loop
    iterations, which are a large part of the CPU time of a small call. This class ignores the loop's task factory.

    The event loop never waits for a lock of this class. It does for the lock of a `Future`, so a signal handler that
    makes a call would hang if it had interrupted a method of one.

    Args:
        coroutine: The coroutine to run.
        loop: The event loop of the other thread.
        on_end: The event loop calls it with the task, once `result` no longer blocks.
        is_eager: Whether the coroutine may start as soon as its task is created, which saves a loop iteration on
            Python 3.12 and later. Pass False if it must not overtake tasks or cancellations that were scheduled
            earlier.
    """

    _task: asyncio.Task[None]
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
        self._task = start_task(self._run(coroutine), loop=self._loop)
        if on_end is not None:
            self._task.add_done_callback(on_end)

    def _cancel_task(self) -> None:
        self._task.cancel()

    async def _run(self, coroutine: Awaitable[T]) -> None:
        try:
            self._result = await coroutine
        except asyncio.CancelledError:
            self._error = concurrent.futures.CancelledError()
            raise
        except BaseException as error:
            self._error = error
        finally:
            self._has_ended = True
            self._running.release()
            del self  # break the cycle: this object -> cancelled task -> traceback -> this frame
