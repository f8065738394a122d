"""An event loop and a network that a test advances step by step, with real threads and processes.

The clock only moves when the test moves it, and the test only does so when every task, thread and process is waiting.
A slow machine therefore cannot cause a timeout.
"""

import asyncio
import collections
import concurrent.futures.thread
import contextlib
import functools
import random
import selectors
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

from rpcfw._server.processes.pool import ProcessPool
from rpcfw._server.thread_pool import WorkQueue
from rpcfw.transport import MemoryTransport
from tests.support.virtual_time import START_S

LARGE_BYTES = 8_000
HANG_S = 60.0
"""Real seconds after which a silent thread or process counts as hung."""


class SteppedLoop(asyncio.SelectorEventLoop):
    """Runs until everything is waiting. `gates` holds the label and the opener of each place where code is paused."""

    def __init__(self, seed):
        self.now, self.gates, self._rng = START_S, [], random.Random(seed)
        self._jobs, self._paused_workers, self._idle = collections.Counter(), 0, None
        self._sizes = collections.Counter()  # the maximum number of workers of each key of `_jobs`
        super().__init__(_Selector(self._select))

    def time(self):
        return self.now

    def new_rng(self):
        """Return a generator for rpcfw's jitter and load balancing."""
        return random.Random(self._rng.random())

    async def idle(self):
        """Wait until nothing can happen unless a gate opens or time passes."""
        self._idle = self.create_future()
        await self._idle

    async def advance(self, seconds):
        await self.idle()
        self.now += seconds
        await self.idle()

    async def pause(self, label):
        """Wait at a gate in a task."""
        opened = asyncio.Event()
        self.gates.append((label, opened.set))
        await opened.wait()

    def pause_thread(self, label):
        """Wait at a gate in a pool thread."""
        opened = threading.Event()
        self.call_soon_threadsafe(self.add_paused_worker, label, opened.set)
        assert opened.wait(2 * HANG_S)

    def add_paused_worker(self, label, resume):
        """Add the gate of a thread or process. Return its opener, which may be called twice."""

        @functools.cache
        def open_gate():
            self._paused_workers -= 1
            resume()

        self._paused_workers += 1
        self.gates.append((label, open_gate))
        return open_gate

    @contextlib.contextmanager
    def counting_jobs(self):
        """Count the unfinished jobs of all executors."""
        with (
            mock.patch.object(ThreadPoolExecutor, "submit", self._counting(ThreadPoolExecutor.submit)),
            mock.patch.object(concurrent.futures.thread, "_WorkItem", _MarkedItem),
            mock.patch.object(ProcessPool, "submit", self._counting(ProcessPool.submit)),
            mock.patch.object(WorkQueue, "put", self._counting_queued(WorkQueue.put)),
        ):
            yield

    def _counting_queued(self, put):
        def put_and_count(queue, work):
            unfinished = [work]
            self._jobs[queue] += 1

            def run():
                unfinished.pop()()  # frees the outcome before the job counts as finished
                if not self.is_closed():
                    self.call_soon_threadsafe(self._jobs.subtract, [queue])

            put(queue, run)

        return put_and_count

    def _counting(self, submit):
        def submit_and_count(executor, *args, **kwargs):
            work = functools.partial(*args, **kwargs)
            marker = set()
            if isinstance(executor, ThreadPoolExecutor):
                work.marker = marker
            job = submit(executor, work)
            if isinstance(queue := getattr(args[0], "__self__", None), WorkQueue):  # a new thread, not a job
                self._sizes[queue] = executor._max_workers
                return job
            self._sizes[executor] = executor._max_workers
            add_callback = job.add_done_callback
            self._jobs[executor] += 1
            unfinished = 0

            def finish():
                nonlocal unfinished
                unfinished -= 1
                self._jobs[executor] -= not unfinished

            def add_counted_callback(callback):  # a job ends when its callbacks have notified the loop
                nonlocal unfinished
                unfinished += 1
                add_callback(
                    lambda job: (callback(job), self.is_closed() or self.call_soon_threadsafe(finish))
                )

            # The thread keeps the outcome until it drops the marker.
            if isinstance(executor, ThreadPoolExecutor):
                unfinished += 1
                weakref.finalize(marker, lambda: self.is_closed() or self.call_soon_threadsafe(finish))
            job.add_done_callback = add_counted_callback
            add_counted_callback(lambda job: None)
            # A cycle would keep the result alive. A pool thread may submit a job too.
            self.call_soon_threadsafe(delattr, job, "add_done_callback")
            return job

        return submit_and_count

    def _select(self, select, timeout):
        ready = select(0)
        if ready or timeout == 0:
            return ready
        working = sum(min(jobs, self._sizes[executor]) for executor, jobs in self._jobs.items())
        if self._idle is not None and working <= self._paused_workers:
            idle, self._idle = self._idle, None
            idle.set_result(None)
        elif not (ready := select(HANG_S)):
            raise TimeoutError(f"nothing has happened for {HANG_S} s")
        return ready


class _MarkedItem(concurrent.futures.thread._WorkItem):
    """Takes over the marker of a job's function, which the traceback of a failed job would keep alive."""

    def __init__(self, future, task):
        super().__init__(future, task)
        self.marker = vars(task[0]).pop("marker")  # it is freed after the arguments


class _Selector(selectors.DefaultSelector):
    def __init__(self, select):
        super().__init__()
        self.select = functools.partial(select, super().select)


class Network(MemoryTransport):
    """Keeps views of the unsent data of clients, as uvloop and asyncio do. It can stall and lose connections."""

    def __init__(self, *, is_slow):
        """Create a network. A slow one has a gate before and after each large write."""
        super().__init__()
        self._links, self._is_slow = [], is_slow

    async def connect(self, endpoint, receiver):
        link = await super().connect(endpoint, receiver)
        link.write = functools.partial(_write_view, link, self._is_slow)
        if self._is_slow:
            link._peer._fill = functools.partial(_read_one_write, link._peer, link._peer._fill)
        self._links.append(link)
        return link

    def stall(self):
        for link in self._links:
            link._peer.pause_reading()

    def resume(self):
        for link in self._links:
            link._peer.resume_reading()

    def disconnect(self):
        while self._links:
            self._links.pop().abort()


def _pause_reading(link):
    link.pause_reading()
    asyncio.get_running_loop().gates.append(("network", link.resume_reading))


def _read_one_write(link, read, buffer, limit):
    size = len(link._inbox[0])
    count = read(buffer, min(limit, size))
    if count == size >= LARGE_BYTES:
        _pause_reading(link)
    return count


def _write_view(link, is_slow, data):
    if len(data) and not link.is_closing() and not link._peer.is_closing():
        if is_slow and len(data) >= LARGE_BYTES:
            _pause_reading(link._peer)
        link._peer._take(memoryview(data).cast("B"))
        if link.get_write_buffer_size() > link._high:
            link._pause_writing()
