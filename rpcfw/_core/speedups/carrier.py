"""Reusable asyncio tasks for running request handlers from the C extension.

Creating a task costs more than a small call, so a task is reused if its handler never suspended. Such a task is a
*carrier*. It awaits a *relay*, an object from carriers.h that runs one handler after another.
"""

import asyncio
from collections.abc import Callable
from contextvars import Context
from typing import Any


class Carrier(asyncio.Task[None]):
    """A reusable task that runs handlers. `asyncio.current_task()` returns this task inside a handler.

    The task is not reused after `cancel`, `set_name` or `add_done_callback` has been called on it.
    """

    __slots__ = ("relay",)
    relay: Any

    def add_done_callback(self, fn: Callable[[Any], object], /, *, context: Context | None = None) -> None:
        """See `asyncio.Future.add_done_callback`."""
        self.relay.used = True
        super().add_done_callback(fn, context=context)

    def cancel(self, msg: Any | None = None) -> bool:
        """See `asyncio.Task.cancel`."""
        self.relay.used = True
        return super().cancel(msg)

    def set_name(self, value: object, /) -> None:
        """See `asyncio.Task.set_name`."""
        self.relay.used = True
        super().set_name(value)

    def get_context(self) -> Context:
        """Return the current handler's context. See `asyncio.Task.get_context`."""
        context: Context | None = self.relay.context
        return super().get_context() if context is None else context

    def get_coro(self) -> Any:
        """Return the relay, which has the current handler's name and frames. See `asyncio.Task.get_coro`."""
        return self.relay

    _coro = property(get_coro)  # for `repr` and `get_stack`


async def _carry(relay: Any) -> None:
    """Run a relay. `python -m asyncio ps` reads a task's coroutine from memory, and fails unless it is a native one."""
    await relay


def make_carrier(relay: Any, loop: asyncio.AbstractEventLoop, path: str) -> Carrier:
    """Create a reusable task for running handlers of the method at `path`."""
    carrier = Carrier(_carry(relay), loop=loop, name=path, eager_start=True)
    carrier.relay = relay
    # An idle carrier is a pending task, so asyncio would log an error if it is garbage collected.
    carrier._log_destroy_pending = False  # type: ignore[attr-defined]
    return carrier
