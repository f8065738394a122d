"""Receives SIGTERM and SIGINT in a dedicated thread, even while the main thread is blocked.

Python runs signal handlers in the main thread between bytecode instructions, so blocking C code, such as a database
driver or NumPy, delays them. However, Python immediately writes each signal number to the descriptor set with
`signal.set_wakeup_fd`, which this module reads.
"""

import asyncio
import atexit
import contextlib
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from types import FrameType, TracebackType
from typing import Any, Self

from rpcfw.transport.forks import close_on_fork

STOP_SIGNALS: tuple[signal.Signals, ...] = (signal.SIGTERM, signal.SIGINT)
if sys.platform == "win32":
    STOP_SIGNALS += (signal.SIGBREAK,)  # Ctrl-Break, which a parent can send to a single process group
SAME_REQUEST_S = 1.0
"""A SIGTERM within this many seconds of the first signal is a duplicate (see `is_force_request`)."""


def is_force_request(number: signal.Signals, since_first_s: float) -> bool:
    """Return whether a second SIGTERM or SIGINT should force the process to exit.

    A second SIGINT always does. A SIGTERM shortly after the first signal is treated as a duplicate, because systemd
    signals every process of a service and wrappers such as `uv run` also forward signals.
    """
    return number == signal.SIGINT or since_first_s >= SAME_REQUEST_S


@contextlib.contextmanager
def blocked() -> Iterator[None]:
    """Block SIGTERM and SIGINT while starting a child process that uses `SignalListener`.

    The signals stay pending until the child is ready to handle them. Windows cannot block signals.
    """
    if sys.platform == "win32":
        yield
        return
    before = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


@contextlib.contextmanager
def on_signals(callback: Callable[[], object], *numbers: signal.Signals) -> Iterator[None]:
    """Run a callback on the current event loop for each of these signals that arrives in the block."""
    loop = asyncio.get_running_loop()
    with contextlib.ExitStack() as handlers:
        for number in numbers:
            if sys.platform == "win32":  # its event loops have no `add_signal_handler`
                before = signal.signal(number, lambda *_: loop.call_soon_threadsafe(callback))
                handlers.callback(signal.signal, number, before)
            else:
                loop.add_signal_handler(number, callback)
                handlers.callback(loop.remove_signal_handler, number)
        yield


def _ignore_stop_signals() -> None:
    # A late signal must not interrupt the exit. The interpreter removes handlers when it exits, but keeps SIG_IGN.
    if threading.current_thread() is threading.main_thread():
        for number in STOP_SIGNALS:
            signal.signal(number, signal.SIG_IGN)


class SignalListener:
    """A context manager that calls `callback` from a dedicated thread for each stop signal.

    Enter the context in the main thread. While it is active, stop signals only invoke `callback`.
    Signal handlers are also installed, because PID 1 in a container ignores signals without a handler. The previous
    handlers are restored in a forked child.

    Attributes:
        callback: The callback, which may be replaced.
        on_hangup: Called for each SIGHUP, if the process has a handler for that signal.
    """

    def __init__(self, callback: Callable[[signal.Signals], None]) -> None:
        self.callback = callback
        self.on_hangup: Callable[[], None] = lambda: None
        self._read_socket, self._write_socket = socket.socketpair()
        self._write_socket.setblocking(False)
        self._previous_handlers: dict[signal.Signals, Any] = {}
        self._previous_wakeup_fd = -1
        self._loop_wakeup_fds: list[int] = []
        # The process in which the fork hooks are active. They cannot be unregistered, so None disables them.
        self._pid: int | None = None
        self._forking = threading.local()
        self._thread = threading.Thread(target=self._listen, name="rpcfw-signals", daemon=True)

    def __enter__(self) -> Self:
        self._previous_wakeup_fd = signal.set_wakeup_fd(
            self._write_socket.fileno(), warn_on_full_buffer=False
        )
        self._thread.start()
        self._previous_handlers = {number: signal.getsignal(number) for number in STOP_SIGNALS}
        self._install_handlers()
        if sys.platform == "win32":
            return self
        self._pid = os.getpid()
        close_on_fork(self._read_socket)
        close_on_fork(self._write_socket)
        os.register_at_fork(
            before=self._before_fork, after_in_parent=self._after_fork, after_in_child=self._reset_in_child
        )
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)  # see `blocked`
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        # After a normal exit, keep listening, because the interpreter may still wait for other threads.
        if error is None:
            if sys.platform == "win32":  # its event loop resets the wakeup descriptor when it closes
                self.take_over()
            # Python waits for those threads before it runs exit hooks, so a signal can still end that wait.
            atexit.register(_ignore_stop_signals)
            return
        self._pid = None
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler)
        signal.set_wakeup_fd(self._previous_wakeup_fd)
        self._write_socket.close()
        self._thread.join()
        self._read_socket.close()
        for descriptor in self._loop_wakeup_fds:
            os.close(descriptor)

    def take_over(self) -> bool:
        """Reinstall the signal handlers and the wakeup file descriptor, which an event loop may have replaced.

        Other signals are still forwarded to the event loop. Call this in the main thread. Returns whether the
        descriptor had been replaced.
        """
        self._install_handlers()
        own = self._write_socket.fileno()
        other = signal.set_wakeup_fd(own, warn_on_full_buffer=False)
        if other == own:
            return False
        # -1 means that no descriptor was set. Windows has no other signals to forward.
        if sys.platform != "win32" and other != -1:
            with contextlib.suppress(OSError):
                # The copy stays valid when the loop closes its own descriptor.
                self._loop_wakeup_fds.append(os.dup(other))
        return True

    def _before_fork(self) -> None:
        # Block stop signals until the child has restored its own handlers.
        if self._pid == os.getpid():
            self._forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)

    def _after_fork(self) -> None:
        if (mask := vars(self._forking).pop("mask", None)) is not None:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _reset_in_child(self) -> None:
        # `_before_fork` only sets `mask` if this listener was active in the parent.
        if hasattr(self._forking, "mask"):
            signal.set_wakeup_fd(-1)
            for number, handler in self._previous_handlers.items():
                signal.signal(number, handler)
        self._after_fork()

    def _install_handlers(self) -> None:
        for number in STOP_SIGNALS:
            signal.signal(number, self._in_main_thread)
            if sys.platform != "win32":
                signal.siginterrupt(number, False)  # restart system calls that the signal interrupts

    def _in_main_thread(self, number: int, frame: FrameType | None) -> None:
        # if the wakeup descriptor was replaced, the listener thread missed this signal
        if self.take_over():
            with contextlib.suppress(OSError):
                self._write_socket.send(bytes([number]))

    def _listen(self) -> None:
        while numbers := self._read_socket.recv(64):
            others = bytes(number for number in numbers if number not in STOP_SIGNALS)
            if others and self._loop_wakeup_fds:
                with contextlib.suppress(OSError):
                    os.write(self._loop_wakeup_fds[-1], others)
            for number in numbers:
                if number in STOP_SIGNALS:
                    self.callback(signal.Signals(number))
                elif sys.platform != "win32" and number == signal.SIGHUP:
                    self.on_hangup()
