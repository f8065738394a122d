"""The threads of sync grpcio servicers.

A servicer may rely on the size of grpcio's thread pool, for example by sharing state without a lock if there is only
one thread. Its unary calls and its streams therefore use one pool. It is separate from the server's, so that open
streams cannot stall other services.
"""

import asyncio
import contextlib
import queue
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Executor, Future

from rpcfw._core.call import serving
from rpcfw._core.observers.waits import waiting
from rpcfw._core.text.logs import get_logger
from rpcfw._server.thread_pool import Job, ThreadPool

logger = get_logger("rpcfw")


_LONG_WAIT_S = 5.0
_lent_threads: set[_LentThread] = set()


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


class _LentThread(Executor):
    """An executor whose work runs in the thread that calls `serve`."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.is_ready = asyncio.Event()
        self._loop = loop
        self._work = queue.SimpleQueue[Callable[[], None] | None]()
        _lent_threads.add(self)

    def serve(self) -> None:
        """Run the submitted work until `shutdown` is called."""
        self._loop.call_soon_threadsafe(self.is_ready.set)
        while (work := self._work.get()) is not None:
            work()

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future = Future[T]()

        def work() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(fn(*args, **kwargs))
                except BaseException as error:
                    future.set_exception(error)

        self._work.put(work)
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Let `serve` return after the submitted work. This never waits."""
        self._work.put(None)
        _lent_threads.discard(self)


def _release_threads() -> None:
    """Let a program exit without closing its server. Python would otherwise wait for the threads of open streams."""
    for thread in list(_lent_threads):
        thread.shutdown()


# Exit hooks run in reverse order of registration. `ServerThread` registers its hook later, so a `BlockingServer`
# closes before this hook releases the threads of its streams.
with contextlib.suppress(RuntimeError):  # the interpreter is already exiting
    threading._register_atexit(_release_threads)  # type: ignore[attr-defined]  # as concurrent.futures does
