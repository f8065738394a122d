"""Runs cleanup code at the end of `asyncio.run`, when the application no longer needs the event loop.

A loop has no exit hooks, but it closes all unfinished async generators, each in a task of its own.
"""

import asyncio
import contextlib
import os
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from typing import Any

_hook_tasks = weakref.WeakSet[asyncio.Task[Any]]()


class ExitHook:
    """Awaits a method when the running loop shuts down, after the cleanup code of all other async generators.

    The method does not run in a simulation, in a forked child, or if a task factory wraps the loop's coroutines. The
    hook does not keep the method's object alive.
    """

    def __init__(self, method: Callable[[], Awaitable[None]]) -> None:
        self._method = weakref.WeakMethod(method)
        loop = asyncio.get_running_loop()
        self._is_armed = not getattr(loop, "is_simulated", False)
        if self._is_armed:
            self._generator = self._wait_for_exit(loop, os.getpid())
            run_now(self._generator.asend(None))

    def cancel(self) -> None:
        """Remove the hook, unless it has already started."""
        if self._is_armed:
            self._is_armed = False
            run_now(self._generator.aclose())

    async def _wait_for_exit(self, loop: asyncio.AbstractEventLoop, pid: int) -> AsyncGenerator[None]:
        try:
            yield
        finally:
            if self._is_armed:
                self._is_armed = False
                # Under gevent, the loops of all greenlets share their generator hooks, so another loop can get here.
                if loop is asyncio.get_running_loop() and pid == os.getpid():
                    await self._run_last()

    async def _run_last(self) -> None:
        task = asyncio.current_task()
        if task is None or not _closes_generator(task):
            # A task factory wraps coroutines, which hides the tasks that close the other generators. This hook
            # cannot wait for them, and their cleanup code may still need the method's object.
            return
        _hook_tasks.add(task)
        await asyncio.sleep(0)  # lets all hooks start, so that they do not wait for each other
        if others := [
            each for each in asyncio.all_tasks() if _closes_generator(each) and each not in _hook_tasks
        ]:
            await asyncio.wait(others)
        if (method := self._method()) is not None:
            await method()


def run_now(step: Coroutine[Any, Any, None]) -> None:
    """Run a step of an async generator that does not wait."""
    with contextlib.suppress(StopIteration):
        step.send(None)


def _closes_generator(task: asyncio.Task[Any]) -> bool:
    """Return whether a task runs the `aclose()` of an async generator."""
    # Python does not export the class of the awaitable that `aclose()` returns, so compare its name.
    return type(task.get_coro()).__name__ == "async_generator_athrow"
