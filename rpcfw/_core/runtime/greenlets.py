"""Lets event loops run in the greenlets that replace threads after monkey patching by gevent or eventlet.

asyncio stores the running loop for each native thread, which all greenlets share. Other greenlets would therefore look
like async code, for example to Django, and no second loop could run.
"""

import _thread
import asyncio
import functools
import importlib
import inspect
import sys
from collections.abc import Callable
from typing import Any

from rpcfw._core.runtime.running_loop import running_loop

_STATE = "_rpcfw_asyncio_state"
"""An attribute of each loop's greenlet, and of the main greenlet. Their descendants share it."""


class _AsyncioState:
    """The values that asyncio stores for each thread."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[Any] | None = None
        self._generator_hooks: tuple[Any, ...] = (None, None)

    def save(self) -> None:
        self._generator_hooks = sys.get_asyncgen_hooks()
        self._loop = running_loop()
        self._task = None if self._loop is None else asyncio.current_task()
        if self._task is not None:
            asyncio._leave_task(self._task.get_loop(), self._task)

    def restore(self) -> None:
        sys.set_asyncgen_hooks(*self._generator_hooks)
        asyncio._set_running_loop(self._loop)
        if self._task is not None:
            asyncio._enter_task(self._task.get_loop(), self._task)
        self._loop = self._task = None


def threads_are_greenlets() -> bool:
    """Return whether gevent or eventlet has patched threading."""
    # Both also replace `start_new_thread`, but so do debuggers and profilers.
    return not inspect.isbuiltin(_thread.get_ident)


def isolate_greenlet() -> None:
    """Give the current greenlet its own running loop, as a thread has. Does nothing in a real thread."""
    if not threads_are_greenlets():
        return
    greenlet: Any = importlib.import_module("greenlet")
    current = main = greenlet.getcurrent()
    while main.parent is not None:
        main = main.parent
    if not hasattr(main, _STATE):
        setattr(main, _STATE, _AsyncioState())
        # A loop can lose control anywhere, for example while it waits for a lock, so every switch must be seen.
        greenlet.settrace(functools.partial(_on_switch, greenlet.gettrace()))
    # Until now, this greenlet has shared the state of the main one. Put that away, and switch to an empty state.
    _state_of(current).save()
    setattr(current, _STATE, _AsyncioState())
    _state_of(current).restore()


def _on_switch(earlier: Callable[[str, Any], object] | None, event: str, greenlets: Any) -> None:
    old, new = map(_state_of, greenlets)
    if old is not new:
        old.save()
        new.restore()
    if earlier is not None:
        earlier(event, greenlets)


def _state_of(greenlet: Any) -> _AsyncioState:
    while (state := getattr(greenlet, _STATE, None)) is None:
        greenlet = greenlet.parent
    assert isinstance(state, _AsyncioState)
    return state
