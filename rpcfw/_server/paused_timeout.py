"""Keeps the wait for a worker out of the timeout of a one-way call, whose caller would not learn that it expired."""

import asyncio
import contextlib
import math
import time
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from rpcfw._core.call import Call, enter_call, serving
from rpcfw._core.results import context_of
from rpcfw._protocols.dispatcher import Dispatcher, ServerContext


def thread_clock(loop: asyncio.AbstractEventLoop) -> Callable[[], float]:
    """Return a clock for durations in other threads. That of uvloop stands still while the loop is idle."""
    return loop.time if getattr(loop, "is_simulated", False) else time.monotonic


class PausedTimeout:
    """Stops the timeout of a one-way call until `resume` is called. It has no effect on other calls.

    Attributes:
        has_timeout: Whether the call is a one-way call with a timeout.
    """

    def __init__(self, call: Call) -> None:
        self.has_timeout = False
        context: ServerContext | None = context_of(call) if call.method.oneway else None
        if context is not None and context.deadline != math.inf:
            self.has_timeout = True
            self._context = context
            self._deadline = context.deadline
            context.deadline = math.inf
            self._clock = thread_clock(asyncio.get_running_loop())
            self._paused_at = self._clock()

    def resume(self) -> float:
        """Postpone the deadline by the length of the pause, and return that length. This may run in any thread."""
        if not self.has_timeout:
            return 0.0
        waited_s = self._clock() - self._paused_at
        if (call := serving()) is not None:  # the calls that the handler makes inherit this deadline
            enter_call(replace(call, deadline=call.deadline + waited_s))
        _, dispatcher = self._context.locate()
        if dispatcher is not None:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                dispatcher.run_on_loop(lambda: self._enforce(dispatcher, self._deadline + waited_s))
        return waited_s

    def resume_with(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        """Resume the timeout, and call a function."""
        self.resume()
        return function(*arguments, **keywords)

    def _enforce(self, dispatcher: Dispatcher, deadline: float) -> None:
        if not self._context.ended:
            self._context.deadline = deadline
            dispatcher._track(self._context)
