"""Prevents code in a simulation from sleeping in real time or using real sockets, processes or threads.

While a simulation runs, the standard library functions for these operations raise `RealIOError`. Other threads and file
access are not affected.
"""

# The loop's own methods are handled in `refusals`. Modelled on BlockHound and blockbuster, which detect blocking calls
# on real event loops.

import contextlib
import functools
import os
import select
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from types import FrameType
from typing import Any, NamedTuple

from rpcfw.testing._loop.refusals import RealIOError

_SLEEP = "use asyncio.sleep, which takes virtual time"
_STREAMS = "use asyncio's streams, transports and datagram endpoints, which reach the simulated network"
_NAMES = "use asyncio.get_running_loop().getaddrinfo, which resolves simulated hosts"
_PROCESSES = "run the other program's logic on a simulated host, or replace it with a fake"
_THREADS = "use asyncio.to_thread, which the simulated loop runs inline"
_LOCKS = "a simulation has no other threads to wait for; use asyncio's Event, Queue or Lock"

_UNGUARDED: ContextVar[bool] = ContextVar("rpcfw_sim_unguarded", default=False)
_EXEMPT_MODULES = ("pydevd", "_pydev", "debugpy", "logging")
"""The modules that may block or perform real I/O during a simulation: debuggers and `logging`."""
_NEAR_FRAMES = 8
"""The number of stack frames to search for a module in `_EXEMPT_MODULES`."""


class _Call(NamedTuple):
    """Describes a blocking standard library function that simulated code must not call."""

    # `instead` is the advice in the error. `harmless` takes the call's arguments, and returns True if it cannot block.

    owner: Any
    name: str
    instead: str
    harmless: Callable[..., bool] = lambda *args, **options: False

    @property
    def label(self) -> str:
        """The function's name, for error messages."""
        if not isinstance(self.owner, type):
            return f"{self.owner.__name__}.{self.name}"
        of = f"{self.owner.__module__}.{self.owner.__name__}"
        return of if self.name == "__init__" else f"{of}.{self.name}"


def _no_wait(timeout_s: float | None) -> bool:
    return timeout_s is not None and timeout_s <= 0


_SOCKET_METHODS = (
    "accept bind connect connect_ex listen recv recv_into recvfrom recvfrom_into recvmsg recvmsg_into send sendall "
    "sendfile sendmsg sendto"
)
_SOCKET_NAMES = "getaddrinfo getfqdn gethostbyaddr gethostbyname gethostbyname_ex getnameinfo"

CALLS = (
    _Call(time, "sleep", _SLEEP, _no_wait),
    *(
        _Call(socket.socket, name, _STREAMS)
        for name in _SOCKET_METHODS.split()
        if hasattr(socket.socket, name)
    ),
    *(_Call(socket, name, _STREAMS) for name in ("create_connection", "create_server", "socketpair")),
    *(_Call(socket, name, _NAMES) for name in _SOCKET_NAMES.split()),
    _Call(select, "select", _STREAMS, lambda r, w, x, timeout=None: _no_wait(timeout)),
    _Call(subprocess.Popen, "__init__", _PROCESSES),
    _Call(os, "system", _PROCESSES),
    _Call(threading.Thread, "start", _THREADS),
    _Call(
        threading.Thread,
        "join",
        _THREADS,
        lambda thread, timeout=None: not thread.is_alive() or _no_wait(timeout),
    ),
    _Call(threading.Event, "wait", _LOCKS, lambda event, timeout=None: event.is_set() or _no_wait(timeout)),
    _Call(threading.Condition, "wait", _LOCKS, lambda condition, timeout=None: _no_wait(timeout)),
)
"""All guarded functions. Locks are not guarded, because the loop's own use of them cannot be distinguished."""


class _Guard:
    """Patches the blocking standard library functions while any simulated loop is running in the process."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._threads: Counter[int] = Counter()
        self._originals: list[tuple[Any, str, Any]] = []

    def is_thread_guarded(self) -> bool:
        """Return whether the current thread is running a simulated event loop."""
        return threading.get_ident() in self._threads

    def enter(self) -> None:
        with self._lock:
            if not self._threads:
                for call in CALLS:
                    self._originals.append((call.owner, call.name, vars(call.owner).get(call.name)))
                    setattr(call.owner, call.name, _refusing(call, getattr(call.owner, call.name)))
            self._threads[threading.get_ident()] += 1

    def leave(self) -> None:
        with self._lock:
            thread = threading.get_ident()
            self._threads[thread] -= 1
            if not self._threads[thread]:
                del self._threads[thread]
            if not self._threads:
                while self._originals:
                    owner, name, own = self._originals.pop()
                    if own is None:
                        delattr(owner, name)  # the class inherits it
                    else:
                        setattr(owner, name, own)


_GUARD = _Guard()
"""A process-wide singleton, because the functions are replaced for all threads."""


@contextlib.contextmanager
def guarded() -> Iterator[None]:
    """Reject blocking calls and real I/O in this thread while the block runs."""
    _GUARD.enter()
    try:
        yield
    finally:
        _GUARD.leave()


@contextlib.contextmanager
def unguarded() -> Iterator[None]:
    """Allow blocking calls and real I/O inside a simulation while the `with` block runs.

    Such calls take real time and are not reproducible.
    """
    with _UNGUARDED.set(True):
        yield


def _refusing(call: _Call, original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def refuse(*args: Any, **options: Any) -> Any:
        if _GUARD.is_thread_guarded() and not (
            _UNGUARDED.get() or call.harmless(*args, **options) or _is_caller_exempt()
        ):
            raise RealIOError(call.label, call.instead)
        return original(*args, **options)

    return refuse


def _is_caller_exempt() -> bool:
    """Return whether the call comes from a debugger or from the `logging` module."""
    # Skip this function and `refuse`, to start at the caller of the guarded function.
    frame: FrameType | None = sys._getframe(2)
    for _ in range(_NEAR_FRAMES):
        if frame is None:
            break
        if str(frame.f_globals.get("__name__")).startswith(_EXEMPT_MODULES):
            return True
        frame = frame.f_back
    return False
