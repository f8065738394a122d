"""Reusable asyncio tasks for running request handlers from the C extension.

Creating a task costs more than a small call, so a task is reused if its handler never suspended. Such a task is a
*carrier*. Its coroutine is a *relay*, an object from carriers.h that runs one handler after another.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context
from typing import Any


class Carrier(asyncio.Task[None]):
    """A reusable task that runs handlers. `asyncio.current_task()` returns this task inside a handler.

    The task is not reused after `cancel`, `set_name` or `add_done_callback` has been called on it.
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

    def get_context(self) -> Context:
        """Return the current handler's context. See `asyncio.Task.get_context`."""
        relay: Any = self.get_coro()
        context: Context | None = relay.context
        return super().get_context() if context is None else context

    def _note_use(self) -> None:
        relay: Any = self.get_coro()
        relay.used = True


def make_carrier(relay: Any, loop: asyncio.AbstractEventLoop, path: str) -> Carrier:
    """Create a reusable task for running handlers of the method at `path`."""
    carrier = Carrier(relay, loop=loop, name=path, eager_start=True)
    # An idle carrier is a pending task, so asyncio would log an error if it is garbage collected.
    carrier._log_destroy_pending = False  # type: ignore[attr-defined]
    return carrier
