"""Explains in the log why a server's threads hold up calls or the exit of the process."""

import asyncio
import weakref
from typing import Final

from rpcfw._core.call import serving
from rpcfw._core.text.logs import get_logger
from rpcfw._server.thread_pool import Job, ThreadPool

logger = get_logger("rpcfw")

_EARLY_S: Final = 0.05
"""A client cancels its call when it times out, which can be this long before the deadline on the server."""
_left_running = weakref.WeakKeyDictionary[Job, str]()
"""The jobs that a shutdown has stopped waiting for, each with the name of its method."""


def report_if_starved(job: Job, pool: ThreadPool) -> None:
    """Warn once if the current call, which is being cancelled, has timed out while its job waited for a thread."""
    call = serving()
    if call is None or job.has_started or pool.has_warned or not pool.is_full:
        return
    if call.remaining_s(asyncio.get_running_loop()) < _EARLY_S:
        pool.has_warned = True
        logger.warning(
            "a call of %s timed out before it could start, because all threads for sync methods are in use; "
            "increase Limits.threads, or make the methods that wait async",
            call.method.path,
        )


def remember_if_running(job: Job) -> None:
    """Note that the current call or background work no longer waits for its job."""
    if job.has_started and not job.has_returned:
        call = serving()
        _left_running[job] = "background work" if call is None else call.method.path


def report_delayed_exit() -> None:
    """Name the methods whose threads Python is about to wait for. Call this when the main thread has ended."""
    if names := sorted({name for job, name in list(_left_running.items()) if not job.has_returned}):
        logger.warning(
            "the process cannot exit while a thread runs %s; "
            "in a method that waits, return once server.health.ended is true",
            ", ".join(names),
        )
