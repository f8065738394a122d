"""Receiving SIGTERM and SIGINT in a thread of their own, whatever the main thread is doing.

Python runs signal handlers in the main thread, between two bytecode instructions. Code that blocks there in C, such as
a database driver or NumPy, delays them, and so does anything that blocks the event loop. But Python also writes the
number of each signal to a file descriptor at once (`signal.set_wakeup_fd`), which is read here.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from types import FrameType, TracebackType
from typing import Any, Self

from rpcfw.transport.forks import close_on_fork

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
SAME_REQUEST_S = 1.0


def asks_again(number: signal.Signals, since_first_s: float) -> bool:
    """Whether a further signal is a new request, to end at once, or repeats the first one.

    systemd signals every process of a service, and wrappers such as `uv run` pass signals on, so one request may arrive
    twice. A second Ctrl-C always counts, as a person pressed it.
    """
    return number == signal.SIGINT or since_first_s >= SAME_REQUEST_S


@contextlib.contextmanager
def blocked() -> Iterator[None]:
    """Start processes that use `SignalListener` within this context.

    Signals wait until the new process is ready for them.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _ignore_stop_signals() -> None:
    # A late signal must not interrupt the exit. The interpreter removes handlers when it exits, but keeps SIG_IGN.
    if threading.current_thread() is threading.main_thread():
        for number in STOP_SIGNALS:
            signal.signal(number, signal.SIG_IGN)


class SignalListener:
    """Calls `hear` with the number of each stop signal, in a thread of its own. Enter it in the main thread.

    From then on these signals have no other effect, and none is lost. Without a handler, a process that is PID 1 of a
    container would never notice them. A forked child gets the previous handlers back.

    Attributes:
        hear: the function to call; it may be replaced.
    """

    def __init__(self, hear: Callable[[signal.Signals], None]) -> None:
        self.hear = hear
        self._received, self._written = socket.socketpair()
        self._written.setblocking(False)
        self._handlers: dict[signal.Signals, Any] = {}
        self._wakeup_fd = -1
        self._others: list[int] = []
        self._pid: int | None = None
        self._forking = threading.local()
        self._thread = threading.Thread(target=self._listen, name="rpcfw-signals", daemon=True)

    def __enter__(self) -> Self:
        self._wakeup_fd = signal.set_wakeup_fd(self._written.fileno(), warn_on_full_buffer=False)
        self._thread.start()
        self._handlers = {number: signal.getsignal(number) for number in STOP_SIGNALS}
        self._handle()
        self._pid = os.getpid()
        close_on_fork(self._received)
        close_on_fork(self._written)
        os.register_at_fork(
            before=self._before_fork, after_in_parent=self._after_fork, after_in_child=self._reset_in_child
        )
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)  # see `blocked`
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            atexit.register(_ignore_stop_signals)  # until then, a signal can end the wait for other threads
            return
        self._pid = None
        for number, handler in self._handlers.items():
            signal.signal(number, handler)
        signal.set_wakeup_fd(self._wakeup_fd)
        self._written.close()
        self._thread.join()
        self._received.close()
        for descriptor in self._others:
            os.close(descriptor)

    def take_over(self) -> bool:
        """Read signals before the event loop does, which claims the wakeup descriptor for itself when it starts. The
        loop still gets the numbers of all other signals.

        Handlers that were installed in the meantime are replaced. Call it in the main thread. Returns whether another
        descriptor had been set.
        """
        self._handle()
        own = self._written.fileno()
        other = signal.set_wakeup_fd(own, warn_on_full_buffer=False)
        if other in (own, -1):
            return other == -1
        with contextlib.suppress(OSError):
            self._others.append(os.dup(other))  # the copy stays valid when the loop closes its own descriptor
        return True

    def _before_fork(self) -> None:
        # A signal that is sent to the child right away has to wait until the child has its own handlers.
        if self._pid == os.getpid():
            self._forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)

    def _after_fork(self) -> None:
        if (mask := vars(self._forking).pop("mask", None)) is not None:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _reset_in_child(self) -> None:
        if hasattr(self._forking, "mask"):
            signal.set_wakeup_fd(-1)
            for number, handler in self._handlers.items():
                signal.signal(number, handler)
        self._after_fork()

    def _handle(self) -> None:
        for number in STOP_SIGNALS:
            signal.signal(number, self._in_main_thread)
            signal.siginterrupt(number, False)  # interrupted system calls of handlers continue

    def _in_main_thread(self, number: int, frame: FrameType | None) -> None:
        # another descriptor was set in the meantime, so the thread has not seen this signal
        if self.take_over():
            with contextlib.suppress(OSError):
                self._written.send(bytes([number]))

    def _listen(self) -> None:
        while numbers := self._received.recv(64):
            others = bytes(number for number in numbers if number not in STOP_SIGNALS)
            if others and self._others:
                with contextlib.suppress(OSError):
                    os.write(self._others[-1], others)
            for number in numbers:
                if number in STOP_SIGNALS:
                    self.hear(signal.Signals(number))
