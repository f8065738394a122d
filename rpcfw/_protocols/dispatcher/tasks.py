"""The tasks that handlers run in."""

from __future__ import annotations

import asyncio
import functools
import inspect
import sys
from collections.abc import Callable
from contextvars import Context
from typing import Any, Final, TypeVar

T = TypeVar("T")

STARTS_AT_ONCE: Final = sys.version_info >= (3, 12)
"""Whether `start_task` begins with the handler before it returns."""


class HandlerTask(asyncio.Task[T]):
    """A task that begins with its handler even if it is cancelled before.

    asyncio does not enter a coroutine whose task is cancelled before its first step, not even for its `finally`. Where
    a handler cancels all tasks, the calls that came with its own would never be answered, and count forever.
    """

    def cancel(self, msg: Any | None = None) -> bool:
        """See `asyncio.Task.cancel`. A handler that has not begun is cancelled where it first waits."""
        if self.done() or has_begun(self):
            return super().cancel(msg)
        self.get_loop().call_soon(self.cancel, msg, context=self._context_to_wait_in())
        return True

    def _context_to_wait_in(self) -> Context | None:
        return None


def has_begun(task: asyncio.Task[Any]) -> bool:
    """Whether a task has made its first step."""
    run: Any = task.get_coro()
    return inspect.getcoroutinestate(run) != inspect.CORO_CREATED


def drop(task: asyncio.Task[Any]) -> None:
    """End a task that has not begun. Its handler will never run."""
    asyncio.Task.cancel(task)


if sys.version_info >= (3, 12):
    # at once until the handler first waits: no trip through the loop when it never does
    start_task: Callable[..., asyncio.Task[Any]] = functools.partial(asyncio.Task, eager_start=True)
else:
    start_task: Callable[..., asyncio.Task[Any]] = HandlerTask
"""Runs a handler: takes the coroutine, `loop`, `name` and `context`."""


def may_nest() -> bool:
    """Whether a handler may run the loop until something else is done, as nest_asyncio allows.

    One that was started by a read would keep its connection from being read meanwhile.
    """
    return getattr(asyncio, "_nest_patched", False)


def task_starter(loop: asyncio.AbstractEventLoop, *, late: bool = False) -> Callable[..., asyncio.Task[Any]]:
    """How handlers are started on a loop: `start_task`, unless the loop brings its own way as simulated ones do.

    Args:
        loop: where they run.
        late: begin in the next turn of the loop.
    """
    own: Callable[..., asyncio.Task[Any]] | None = getattr(loop, "start_task", None)
    if own is None:
        return HandlerTask if late or may_nest() else start_task
    return functools.partial(own, late=True) if late else own
