"""The threads of sync grpcio servicers.

A servicer may rely on the size of grpcio's thread pool, for example by sharing state without a lock if there is only
one thread. Its unary calls and its streams therefore use one pool. It is separate from the server's, so that open
streams cannot stall other services.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from concurrent.futures import Executor

from rpcfw._core.call import serving
from rpcfw._core.observers.waits import waiting
from rpcfw._core.text.logs import get_logger
from rpcfw._server.thread_pool import Job, ThreadPool, WorkQueue

logger = get_logger("rpcfw")


_LONG_WAIT_S = 5.0


class ServicerPool(ThreadPool):
    """A thread pool that can lend a thread to a stream."""

    def __init__(self, size: int, loop: asyncio.AbstractEventLoop | None) -> None:
        super().__init__(size, "rpcfw-servicer", loop)
        self._size = size
        self._lent = 0
        self._warning: asyncio.TimerHandle | None = None
        self._has_warned = False

    def start(self, job: Job) -> None:
        super().start(job)
        if self._lent == self._size:
            self._schedule_warning()

    @contextlib.asynccontextmanager
    async def lend_thread(self) -> AsyncIterator[Executor]:
        """Wait for a thread, and keep other work off it until the block ends."""
        if self.loop is None:  # a simulation has no threads
            yield self
            return
        with _LentThread(self.loop) as thread:
            self.start(Job(thread.serve, self.loop.create_future()))
            with waiting(serving(), "servicer_thread"):
                await thread.is_ready.wait()
            self._lent += 1
            if self._lent == self._size and self._queued:
                self._schedule_warning()
            try:
                yield thread
            finally:
                self._lent -= 1

    def _schedule_warning(self) -> None:
        if self._warning is None and not self._has_warned:
            self._warning = asyncio.get_running_loop().call_later(_LONG_WAIT_S, self._warn)

    def _warn(self) -> None:
        """Warn if calls are still waiting for streams. A short wait is normal under load."""
        self._warning = None
        if self._lent < self._size or not self._queued:
            return
        self._has_warned = True
        logger.warning(
            "calls are waiting because open streams hold all %d threads for sync servicers; "
            "increase Limits.threads, or use async methods for streams",
            self._size,
        )


class _LentThread(WorkQueue):
    """An executor whose work runs in one thread of the pool, which sets `is_ready` when it begins."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self.is_ready = asyncio.Event()
        self._loop = loop

    def serve(self) -> None:
        self._loop.call_soon_threadsafe(self.is_ready.set)
        super().serve()
