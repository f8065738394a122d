"""Whether code runs on a given event loop, without the system call of `asyncio.get_running_loop` on Python 3.11.

That function asks for the process's number each time, in case the process was forked. The same follows from two facts
that cost less: the loop runs, and this is the thread that it was seen in.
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
"""A lock that a thread never releases. Its `_is_owned()`, which `threading.Condition` relies on, knows that thread."""
NO_THREAD: ThreadMark = threading.RLock()
"""Held by none."""

_here = threading.local()
_marks: weakref.WeakSet[ThreadMark] = weakref.WeakSet()
_PLAIN = ("asyncio", "uvloop")


def mark_of_thread() -> ThreadMark:
    """The mark of this thread."""
    mark: ThreadMark = getattr(_here, "mark", NO_THREAD)
    if not mark._is_owned():
        mark = _here.mark = threading.RLock()
        mark.acquire()
        _marks.add(mark)
    return mark


def _forget_threads() -> None:
    """The threads of a forked process have the numbers of its parent's, but not their loops."""
    for mark in list(_marks):
        mark._at_fork_reinit()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_threads)


class AskedLoop:
    """A loop whose `is_running` may mean something else: a simulated one has code run outside it, as if in a thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.time: Callable[[], float] = loop.time

    def is_running(self) -> bool:
        """Whether this code runs on it."""
        return asyncio._get_running_loop() is self._loop


def telling(loop: asyncio.AbstractEventLoop) -> asyncio.AbstractEventLoop | AskedLoop:
    """The loop, or what stands for it, whose `is_running` is enough to know in its own thread."""
    return loop if type(loop).__module__.partition(".")[0] in _PLAIN else AskedLoop(loop)
