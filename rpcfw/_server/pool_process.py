"""Worker processes of a server, which ignore signals that are meant for the server.

Ctrl-C in a terminal signals every process of the group, and `systemctl stop` signals every process of the service. The
server then drains, and needs its workers until the last call has ended.
"""

from __future__ import annotations

import io
import multiprocessing
import os
import signal
import sys
import threading
from multiprocessing import resource_tracker
from multiprocessing.context import SpawnContext, SpawnProcess
from multiprocessing.synchronize import Barrier
from types import FrameType

_SIGNALS = (signal.SIGINT, signal.SIGTERM)
_barriers: list[Barrier] = []


class PoolProcess(SpawnProcess):
    """A worker process that ignores SIGINT and SIGTERM. It exits when its parent exits or when `kill` is called."""

    _line_buffering = False

    def start(self) -> None:
        """Start the process, blocking SIGINT and SIGTERM until it has installed its signal handlers."""
        self._line_buffering = getattr(sys.stdout, "line_buffering", False)
        resource_tracker.ensure_running()  # starting it later would unblock the signals
        before = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        try:
            super().start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

    def run(self) -> None:
        """Install the signal handlers and run the worker."""
        for number in _SIGNALS:
            signal.signal(number, _ignore)  # not SIG_IGN, which child processes would inherit
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
        threading.Thread(target=_end_with_parent, name="rpcfw-parent", daemon=True).start()
        if self._line_buffering and isinstance(sys.stdout, io.TextIOWrapper):
            sys.stdout.reconfigure(line_buffering=True)
        super().run()

    def terminate(self) -> None:
        """Kill the process with SIGKILL, because it ignores SIGTERM and a broken pool waits for it to exit."""
        self.kill()


class PoolContext(SpawnContext):
    """The multiprocessing context that makes `ProcessPoolExecutor` use `PoolProcess`."""

    Process = PoolProcess


def set_barrier(barrier: Barrier) -> None:
    """Store the pool's barrier in a new worker process."""
    _barriers.append(barrier)


def wait_for_pool() -> None:
    """Block until every process of the pool has called this function. Only the first call in a process blocks."""
    if _barriers:
        _barriers.pop().wait()


def _ignore(number: int, frame: FrameType | None) -> None:
    """A signal handler that ignores the signal."""


def _end_with_parent() -> None:
    parent = multiprocessing.parent_process()
    if parent is not None:
        parent.join()
        os._exit(1)
