"""Worker processes of a server, which ignore signals that are meant for the server.

Ctrl-C in a terminal signals every process of the group, and `systemctl stop` signals every process of the service. The
server then drains, and needs its workers until the last call has ended.
"""

from __future__ import annotations

import asyncio
import contextlib
import faulthandler
import functools
import glob
import io
import multiprocessing
import os
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import connection, resource_tracker, util
from multiprocessing.context import SpawnContext, SpawnProcess
from multiprocessing.synchronize import Barrier
from types import FrameType
from typing import Any

from rpcfw.transport.forks import close_on_fork

_SIGNALS = (signal.SIGINT, getattr(signal, "SIGBREAK", signal.SIGTERM))  # Windows has Ctrl-Break instead
_EXIT_S = 10.0
"""How long threads and exit hooks may delay the exit of a process after its pool has closed."""
_EXIT_PRIORITY = 20
"""Before Python 3.13, a multiprocessing child closes its queues, at priority 10, before it shuts down executors."""
_managers: weakref.WeakKeyDictionary[Any, weakref.ref[_Pool]] = weakref.WeakKeyDictionary()
_exiting: set[int] = set()  # holds the pid, because a forked child inherits it
_shared: list[tuple[Barrier, Sequence[float]]] = []  # empty in a simulation
_joining = threading.local()  # each pool has one thread that waits for its processes


class PoolProcess(SpawnProcess):
    """A worker process that ignores SIGINT and SIGTERM. It exits when its parent exits or when `kill` is called."""

    _line_buffering = False
    _calls: Any = None

    def start(self) -> None:
        """Start the process, blocking SIGINT and SIGTERM until it has installed its signal handlers."""
        self._line_buffering = getattr(sys.stdout, "line_buffering", False)
        if sys.platform == "win32":
            super().start()
            return
        calls = self._args[0]._reader  # type: ignore[attr-defined]
        resource_tracker.ensure_running()  # starting it later would unblock the signals
        before = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        try:
            super().start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
        self._calls = calls
        # The sentinel is a pipe, which a forked child of the worker would keep open after the worker's death.
        with contextlib.suppress(AttributeError, OSError):  # only Linux has this function
            descriptor = os.pidfd_open(self.pid or 0)
            os.dup2(descriptor, self.sentinel, inheritable=False)
            os.close(descriptor)

    def run(self) -> None:
        """Install the signal handlers and run the worker."""
        for number in _SIGNALS:
            signal.signal(number, _ignore)  # not SIG_IGN, which child processes would inherit
        if sys.platform != "win32":
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
            self._isolate_children()
        threading.Thread(target=_end_with_parent, name="rpcfw-parent", daemon=True).start()
        if self._line_buffering and isinstance(sys.stdout, io.TextIOWrapper):
            sys.stdout.reconfigure(line_buffering=True)
        super().run()
        faulthandler.dump_traceback_later(_EXIT_S, file=2, exit=True)

    def _isolate_children(self) -> None:
        for name in glob.glob("*", root_dir="/dev/fd"):  # programs must not inherit the pool's pipes
            with contextlib.suppress(OSError):
                os.set_inheritable(int(name), name in ("0", "1", "2"))
        # If a forked child kept the call queue open, the server's write would block after this process is killed.
        os.register_at_fork(after_in_child=self._args[0]._reader.close)  # type: ignore[attr-defined]
        os.register_at_fork(  # a child must not lose a signal that arrives before its handler is reset
            before=lambda: signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS),
            after_in_parent=lambda: signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS),
            after_in_child=_allow_termination,
        )

    def join(self, timeout: float | None = None) -> None:
        """Wait for the exit. If a process died with the queue's lock, the others never read the request to exit."""
        is_pool_waiting = type(threading.current_thread()).__module__ == ProcessPoolExecutor.__module__
        if timeout is None and is_pool_waiting:
            deadline = vars(_joining).setdefault("deadline", time.monotonic() + _EXIT_S + 1)
            super().join(max(deadline - time.monotonic(), 0))
            self.kill()  # does nothing after an exit
        super().join(timeout)

    def terminate(self) -> None:
        """Kill the process with SIGKILL, because it ignores SIGTERM and a broken pool waits for it to exit."""
        if self._calls is not None:  # before Python 3.11.5, the pool would wait forever to write a large call
            self._calls.close()
        self.kill()


class PoolContext(SpawnContext):
    """The multiprocessing context that makes `ProcessPoolExecutor` use `PoolProcess`."""

    Process = PoolProcess


class _Pool(ProcessPoolExecutor):
    """Records its thread, which `shutdown(wait=False)` forgets and which may outlive the pool."""

    def _start_executor_manager_thread(self) -> None:
        super()._start_executor_manager_thread()
        _managers[self._executor_manager_thread] = weakref.ref(self)


def create_pool(size: int, deadlines: Sequence[float]) -> ProcessPoolExecutor:
    """Return a pool that also detects the death of a process that has sent only a part of its result."""
    context = PoolContext()
    pool = _Pool(size, context, join_pool, (context.Barrier(size), deadlines))
    util.Finalize(None, _end_pools, exitpriority=_EXIT_PRIORITY)
    if sys.platform == "win32":  # its pipes are not file descriptors
        return pool
    internals: Any = pool
    if sys.platform == "linux":  # elsewhere, a later pipe may have the same identity
        close_on_fork(internals._call_queue._reader)  # see `_isolate_children`
    reader, processes = internals._result_queue._reader, internals._processes

    def read(descriptor: int, count: int) -> bytes:
        try:
            return os.read(descriptor, count)
        except BlockingIOError:  # the pipe never reports its end, because all processes share it
            ready = connection.wait([descriptor, *(each.sentinel for each in list(processes.values()))])
            return os.read(descriptor, count) if descriptor in ready else b""

    os.set_blocking(reader.fileno(), False)
    reader._recv = functools.partial(type(reader)._recv, weakref.proxy(reader), read=read)
    return pool


def in_new_process(function: Callable[..., Any], *arguments: Any) -> Any:
    """Return the result of a function in a temporary process, or None if it fails or this is not a pool process."""
    if _shared:  # a simulation must not start processes
        pool = create_pool(1, ())
        try:
            with contextlib.suppress(Exception):
                return pool.submit(function, *arguments).result()
        finally:
            pool.shutdown(wait=False)
    return None


def join_pool(barrier: Barrier, deadlines: Sequence[float]) -> None:
    """Store the pool's shared objects in a new worker process."""
    _shared.append((barrier, deadlines))


def wait_for_pool() -> None:
    """Block until every process of the pool has called this function."""
    for barrier, _ in _shared:
        barrier.wait()


def is_abandoned(slot: int) -> bool:
    """Return whether a pool call was cancelled or has expired."""
    return any(deadlines[slot] <= time.monotonic() for _, deadlines in _shared)


async def wait_for_exit(processes: Sequence[SpawnProcess]) -> None:
    """Wait for the processes of a closed pool. Unlike `is_alive`, this leaves their status to the pool's thread."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_EXIT_S + 1):
            for process in processes:
                while not connection.wait([process.sentinel], 0):  # noqa: ASYNC110  # Windows has no `add_reader`
                    await asyncio.sleep(0.01)


def at_exit(method: Callable[[], None]) -> None:
    """Call a method, if its object still exists, before the interpreter waits for executors. `atexit` is too late."""
    reference, pid = weakref.WeakMethod(method), os.getpid()

    def call() -> None:
        if (alive := reference()) is not None and os.getpid() == pid:  # a forked child inherits the hook
            alive()

    threading._register_atexit(call)  # type: ignore[attr-defined]  # the hook that concurrent.futures uses
    util.Finalize(None, call, exitpriority=_EXIT_PRIORITY + 1)


def is_exiting() -> bool:
    """Return whether this process has begun to end its pools."""
    return os.getpid() in _exiting


def _end_pools() -> None:
    """Shut down all pools and wait for them. Python's own hook can fail if a pool is closing at the same time."""
    _exiting.add(os.getpid())
    managers = list(_managers.items())
    for _, reference in managers:
        if (pool := reference()) is not None:
            pool.shutdown(wait=False)
    for thread, _ in managers:
        thread.join()


threading._register_atexit(_end_pools)  # type: ignore[attr-defined]  # runs after the hooks of `at_exit`
if sys.platform != "win32":
    os.register_at_fork(after_in_child=_managers.clear)


def _ignore(number: int, frame: FrameType | None) -> None:
    """A signal handler that ignores the signal."""


def _allow_termination() -> None:
    if signal.getsignal(signal.SIGTERM) is _ignore:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)


def _end_with_parent() -> None:
    parent = multiprocessing.parent_process()
    if parent is not None:
        parent.join()
        os._exit(1)
