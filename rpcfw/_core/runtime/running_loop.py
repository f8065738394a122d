"""Finds the running event loop, and the thread that the current code works for."""

import asyncio
import threading

_this_thread = threading.local()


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
