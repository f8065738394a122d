"""Checks whether code is running on a given event loop, without a system call.

On Python 3.11, `asyncio.get_running_loop` calls `getpid` every time to detect a fork. It is cheaper to check that the
loop is running and that the current thread is the one in which the loop was last seen.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any

ASKS_SYSTEM = sys.version_info < (3, 12)
"""Whether `asyncio.get_running_loop` makes a system call."""

ThreadMark = Any
"""A lock that one thread holds forever. Its `_is_owned()` method, which `threading.Condition` uses, detects it."""
NO_THREAD: ThreadMark = threading.RLock()
"""A mark that no thread holds."""

_here = threading.local()
_marks: weakref.WeakSet[ThreadMark] = weakref.WeakSet()
_PLAIN = ("asyncio", "uvloop")


def mark_of_thread() -> ThreadMark:
    """Return a per-thread lock that serves as a cheap way to test later whether code runs in this same thread."""
    mark: ThreadMark = getattr(_here, "mark", NO_THREAD)
    if not mark._is_owned():
        mark = _here.mark = threading.RLock()
        mark.acquire()
        _marks.add(mark)
    return mark


def _forget_threads() -> None:
    """Reset all `ThreadMark` locks after a fork. The child inherits its parent's thread IDs, but not its loops."""
    for mark in list(_marks):
        mark._at_fork_reinit()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_threads)


class AskedLoop:
    """Wraps an event loop whose `is_running` does not show whether the current code is running on that loop.

    This is needed for a simulated loop, which runs some code as if it were in another thread.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.time: Callable[[], float] = loop.time

    def is_running(self) -> bool:
        """Return whether the current code is running on the loop."""
        return asyncio._get_running_loop() is self._loop


def telling(loop: asyncio.AbstractEventLoop) -> asyncio.AbstractEventLoop | AskedLoop:
    """Return an object whose `is_running` reports whether code in the loop's thread is running on the loop.

    The object is either the loop itself or an `AskedLoop`.
    """
    return loop if type(loop).__module__.partition(".")[0] in _PLAIN else AskedLoop(loop)
