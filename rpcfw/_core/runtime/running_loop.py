"""Checks whether code is running on a given event loop, without a system call.

On Python 3.11, `asyncio.get_running_loop` calls `getpid` every time to detect a fork. It is cheaper to check that the
loop is running and that the current thread is the one in which the loop was last seen. Stubs need this
check for every call; see `_protocols/calls/stub.py`.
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
"""An `RLock` that one thread holds permanently, so that `_is_owned()` returns True only in that thread."""
NO_THREAD: ThreadMark = threading.RLock()
"""A `ThreadMark` lock that is not owned by any thread."""

_this_thread = threading.local()
_marks: weakref.WeakSet[ThreadMark] = weakref.WeakSet()
_REAL_LOOP_PACKAGES = ("asyncio", "uvloop")


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that is running in this thread, or None."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def work_for(caller: threading.Thread) -> None:
    """Record that the current thread makes the calls of a blocking client that `caller` has started."""
    _this_thread.caller = caller


def calling_thread() -> threading.Thread:
    """Return the thread that the current one works for, or else the current one."""
    return getattr(_this_thread, "caller", None) or threading.current_thread()


def mark_of_thread() -> ThreadMark:
    """Return a lock that identifies the current thread.

    The thread never releases the lock, so `lock._is_owned()` is a fast way to check whether code is running in that
    thread.
    """
    mark: ThreadMark = getattr(_this_thread, "mark", NO_THREAD)
    if not mark._is_owned():
        mark = _this_thread.mark = threading.RLock()
        mark.acquire()
        _marks.add(mark)
    return mark


def _forget_threads() -> None:
    """Reset the locks that are used to identify threads. Called in the child process after a fork.

    The child inherits thread IDs from its parent but does not inherit its event loops.
    """
    for mark in list(_marks):
        mark._at_fork_reinit()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_threads)


class RunningLoopCheck:
    """An event loop wrapper for checking whether the calling code is running on that loop."""

    # This is needed for a simulated loop, which runs some code as if it were in another thread.

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.time: Callable[[], float] = loop.time

    def is_running(self) -> bool:
        """Return whether the current code is running on the loop."""
        return running_loop() is self._loop


def running_loop_check(loop: asyncio.AbstractEventLoop) -> asyncio.AbstractEventLoop | RunningLoopCheck:
    """Return an object that can be used to check whether `loop` is the running event loop."""
    # The caller uses the result's `is_running` method. asyncio and uvloop loops are returned unchanged, and their
    # `is_running` is true in every thread while the loop runs. The caller must therefore also check the thread, with a
    # lock from `mark_of_thread`.
    return loop if type(loop).__module__.partition(".")[0] in _REAL_LOOP_PACKAGES else RunningLoopCheck(loop)
