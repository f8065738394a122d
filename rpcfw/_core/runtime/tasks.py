"""Helpers for creating and cancelling the asyncio tasks that run request handlers."""

import asyncio
import functools
import inspect
from collections.abc import Callable
from contextvars import Context
from typing import Any


class HandlerTask[T](asyncio.Task[T]):
    """An asyncio task that defers cancellation until its coroutine has started, so that `finally` blocks always run.

    If a task is cancelled before its first step, asyncio never enters the coroutine, so no `finally` block runs. If one
    handler cancelled all tasks, calls from the same batch would never be answered and would count as running forever.
    """

    def cancel(self, msg: Any | None = None) -> bool:
        """Cancel the task. If its coroutine has not started yet, cancellation is deferred until it first suspends."""
        if self.done() or has_begun(self):
            return super().cancel(msg)
        self.get_loop().call_soon(self.cancel, msg, context=self._context_to_wait_in())
        return True

    def _context_to_wait_in(self) -> Context | None:
        """Return the context for a deferred cancellation, or None for the current one.

        `SimHandlerTask` returns the context of its simulated host, so that nothing runs while that host is paused.
        """
        return None


def has_begun(task: asyncio.Task[Any]) -> bool:
    """Return whether an asyncio task has started executing its coroutine."""
    run: Any = task.get_coro()
    return inspect.getcoroutinestate(run) != inspect.CORO_CREATED


def drop(task: asyncio.Task[Any]) -> None:
    """Cancel a task that has not started, so that its handler never runs."""
    # Bypass `HandlerTask.cancel`, which would let the handler start first.
    asyncio.Task.cancel(task)


start_task: Callable[..., asyncio.Task[Any]] = functools.partial(asyncio.Task, eager_start=True)
"""A function that creates the task for a handler, given the coroutine, `loop`, `name` and `context`.

The handler runs at once, until it first suspends. A handler that never suspends needs no loop iteration.
"""


def may_nest() -> bool:
    """Return whether nest_asyncio is active, which lets a handler run the event loop recursively.

    If such a handler were started eagerly during a read, it would block further reads on its connection.
    """
    # nest_asyncio sets this attribute. This check can run for every call, and `getattr` would be slow: for a missing
    # attribute, a module builds an AttributeError even if there is a default.
    return bool(asyncio.__dict__.get("_nest_patched"))


def task_starter(loop: asyncio.AbstractEventLoop, *, late: bool = False) -> Callable[..., asyncio.Task[Any]]:
    """Return the function that creates handler tasks on an event loop. A simulated loop provides its own.

    Args:
        loop: the loop that runs the handlers.
        late: start handlers in the next loop iteration instead of eagerly.
    """
    own: Callable[..., asyncio.Task[Any]] | None = getattr(loop, "start_task", None)
    if own is None:
        return HandlerTask if late or may_nest() else start_task
    return functools.partial(own, late=True) if late else own
