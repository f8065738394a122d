"""A thread pool in virtual time.

`rpcfw.testing` runs a thread's work at once and has no limit on threads, so no backlog would form. This model has
no CPU cost, process pool or sync `yield` dependencies.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Any

from rpcfw.testing import SimLoop

_HANDOVER_S = 0.0002
"""The time that a job costs a thread in addition to its own duration."""


class PoolLoop(SimLoop):
    """A simulated loop whose executor has a fixed number of threads, and a queue in front of them.

    A job runs at once when it gets a thread. `block` only moves the clock that the job sees, and the job keeps its
    thread and its result until the loop has caught up.
    """

    _ahead_s = 0.0

    def __init__(self, seed: int, threads: int) -> None:
        super().__init__(seed)
        self._idle_threads = threads
        self._jobs = deque[tuple[asyncio.Future[Any], Callable[[], Any]]]()

    def time(self) -> float:
        """Return the virtual time, including that for which the current job has blocked."""
        return super().time() + self._ahead_s

    def block(self, seconds: float) -> None:
        """Replace `time.sleep` in a job."""
        self._ahead_s += seconds

    def run_in_executor[*Ts, T](
        self, executor: Executor | None, func: Callable[[*Ts], T], *args: *Ts
    ) -> asyncio.Future[T]:
        """Queue a job for the next free thread."""
        future = self.create_future()
        self._jobs.append((future, lambda: func(*args)))
        self.call_soon(self._start_job)
        return future

    def _start_job(self) -> None:
        if self._jobs and self._idle_threads:
            self._idle_threads -= 1
            future, work = self._jobs.popleft()
            result = work()
            took_s = self._ahead_s + _HANDOVER_S
            self._ahead_s = 0.0
            self.call_later(took_s, self._end_job, future, result)

    def _end_job(self, future: asyncio.Future[Any], result: Any) -> None:
        self._idle_threads += 1
        if not future.cancelled():
            future.set_result(result)
        self._start_job()
