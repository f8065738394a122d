"""The tasks in which the compiled core runs handlers: kept for the next one where the last has not waited."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextvars import Context
from typing import Any


class Carrier(asyncio.Task[None]):
    """A handler's task, as its code sees it.

    What is done to it that lasts beyond the handler is noted, and it is not used again.
    """

    def add_done_callback(self, fn: Callable[[Any], object], /, *, context: Context | None = None) -> None:
        """See `asyncio.Future.add_done_callback`."""
        self._note_use()
        super().add_done_callback(fn, context=context)

    def cancel(self, msg: Any | None = None) -> bool:
        """See `asyncio.Task.cancel`."""
        self._note_use()
        return super().cancel(msg)

    def set_name(self, value: object, /) -> None:
        """See `asyncio.Task.set_name`."""
        self._note_use()
        super().set_name(value)

    if sys.version_info >= (3, 12):

        def get_context(self) -> Context:
            """See `asyncio.Task.get_context`: each handler has its own."""
            relay: Any = self.get_coro()
            context: Context | None = relay.context
            return super().get_context() if context is None else context

    def _note_use(self) -> None:
        relay: Any = self.get_coro()
        relay.used = True


def make_carrier(relay: Any, loop: asyncio.AbstractEventLoop, path: str) -> Carrier:
    """A task that waits for a handler of this method."""
    if sys.version_info >= (3, 12):
        carrier = Carrier(relay, loop=loop, name=path, eager_start=True)
    else:
        carrier = Carrier(relay, loop=loop, name=path)
    carrier._log_destroy_pending = False  # type: ignore[attr-defined]
    return carrier


def _current_task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # no loop runs
        return None


def list_current_task() -> None:
    """Have `asyncio.all_tasks()` find the current task, be it a carrier whose handler has not waited.

    It asks weak references for the tasks; this is one to whichever task is the current one. To register each carrier
    for its handler's time would take 0.3 µs of every call. Python 3.14 has no such references, and registering is
    cheap there, so `requests.h` does that instead.
    """
    if sys.version_info < (3, 14):
        name = "_scheduled_tasks" if sys.version_info >= (3, 12) else "_all_tasks"
        getattr(asyncio.tasks, name).data.add(_current_task)
