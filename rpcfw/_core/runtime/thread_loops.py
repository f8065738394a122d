"""Creates the event loops that the blocking client and server run in their background threads.

uvloop is faster than asyncio's loop, but bypasses the standard library, including a program's patches to it.
"""

from __future__ import annotations

import _thread
import asyncio
import inspect
import os
import socket
import sys
import time
import weakref
from typing import Any

from rpcfw._core.runtime.running_loop import running_loop

_TIMER_MARGIN_S = 0.0015
"""How early a timer of uvloop can fire, because it truncates its clock and rounds the delay to milliseconds."""

_DAEMON_LIBRARIES = ("daemon", "daemonize", "daemonocle")

_threads_starting_a_loop: set[int] = set()
"""The native IDs of the threads in which a greenlet has created a loop that is not running yet."""

_client_uvloops: weakref.WeakSet[Any] = weakref.WeakSet()


def new_server_loop() -> asyncio.AbstractEventLoop:
    """Create the loop of a blocking server."""
    if _threads_are_greenlets():
        return _new_greenlet_loop()
    return _new_uvloop() or asyncio.new_event_loop()


def new_client_loop() -> asyncio.AbstractEventLoop:
    """Create the loop of a blocking client. It is a uvloop, unless that could break the program.

    The client calls `asyncio.new_event_loop()` instead if one of these conditions holds at its first call:

    - The program has set its own event loop policy, or uses nest_asyncio.
    - gevent or eventlet has patched threading.
    - `socket.socket`, its `connect` method, `socket.getaddrinfo` or `time.monotonic` has been replaced.
    - Standard input, output or error is closed.
    - The program has imported python-daemon, daemonize or daemonocle.

    uvloop keeps two descriptors open for the life of the process. Every forked child closes those numbers, even if a
    daemon has reused them for its own files.
    """
    if _threads_are_greenlets():
        return _new_greenlet_loop()
    if _is_asyncio_customized() or _is_io_patched() or _may_become_daemon():
        return asyncio.new_event_loop()
    loop = _new_uvloop()
    if loop is None:
        return asyncio.new_event_loop()
    _match_asyncio(loop)
    _client_uvloops.add(loop)
    return loop


def _disable_inherited_loops() -> None:
    """Keep the finalizers in a forked child from waking the loops of its parent."""
    # libuv wakes a loop by writing to a descriptor. If the child has closed it, libuv aborts, or writes to the file
    # that has taken its number.
    for loop in _client_uvloops:
        loop.call_soon_threadsafe = _ignore


def _ignore(*_arguments: object, **_named: object) -> None:
    pass


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_disable_inherited_loops)


def _match_asyncio(loop: Any) -> None:
    """Give a uvloop the clock and the resolver of asyncio's loop, and timers that never fire early."""
    start_timer = loop.call_later

    def call_later(delay: float, *arguments: object, **named: object) -> object:  # `call_at` uses it too
        if delay > 0:
            delay += _TIMER_MARGIN_S
        return start_timer(delay, *arguments, **named)

    loop.call_later = call_later
    # uvloop's clock stands still while its thread waits for the GIL, which would shorten the next call's timeout.
    loop.time = time.monotonic
    loop.getaddrinfo = _getaddrinfo


async def _getaddrinfo(  # the signature of `loop.getaddrinfo`
    host: str | None,
    port: str | int | None,
    *,
    family: int = 0,
    type: int = 0,
    proto: int = 0,
    flags: int = 0,
) -> object:
    """Resolve a name as asyncio does, with `socket.getaddrinfo`, which DNS caches and tests replace."""
    loop = asyncio.get_running_loop()
    return await loop.run_in_executor(None, socket.getaddrinfo, host, port, family, type, proto, flags)


def _new_uvloop() -> asyncio.AbstractEventLoop | None:
    """Create a uvloop, or return None if this process cannot use one."""
    try:
        import uvloop
    except ImportError:
        return None
    # If a standard stream is closed, the loop would get its number, and libuv aborts when it closes such a descriptor.
    try:
        for descriptor in (0, 1, 2):
            os.fstat(descriptor)
    except OSError:
        return None
    return uvloop.new_event_loop()


def _new_greenlet_loop() -> asyncio.AbstractEventLoop:
    """Create a loop that lets other greenlets run while it waits. uvloop would block them forever."""
    thread_id = _thread.get_native_id()  # the same for all greenlets of a thread
    has_loop = running_loop() is not None or thread_id in _threads_starting_a_loop
    if has_loop and not _allows_nested_loops():
        raise RuntimeError(
            "gevent or eventlet has patched threading, so only one event loop can run, and one is already running; "
            "share one blocking client, and run a server in its own process"
        )
    loop = asyncio.new_event_loop()
    _threads_starting_a_loop.add(thread_id)
    loop.call_soon(_threads_starting_a_loop.discard, thread_id)
    return loop


def _threads_are_greenlets() -> bool:
    """Return whether gevent or eventlet has patched threading."""
    # Both also replace `start_new_thread`, but so do debuggers and profilers.
    return not inspect.isbuiltin(_thread.get_ident)


def _allows_nested_loops() -> bool:
    return hasattr(asyncio, "_nest_patched")  # set by nest_asyncio


def _is_asyncio_customized() -> bool:
    """Return whether the program has its own event loop policy, or uses nest_asyncio."""
    # `asyncio.get_event_loop_policy` warns on Python 3.14 and later.
    policy: object = getattr(asyncio.events, "_event_loop_policy", None)
    is_default = policy is None or type(policy).__module__.startswith("asyncio.")
    return not is_default or _allows_nested_loops()


def _may_become_daemon() -> bool:
    """Return whether the program has imported a library that closes all file descriptors."""
    # The first uvloop opens a pipe for the life of the process, and every forked child closes that pipe by its numbers.
    # In a daemon, those numbers may belong to the program's own files by then.
    return any(name in sys.modules for name in _DAEMON_LIBRARIES)


def _is_io_patched() -> bool:
    """Return whether sockets, the resolver or the clock have been replaced, for example by a SOCKS proxy or a test."""
    connect = getattr(socket.socket, "connect", None)  # `socket.socket` may no longer be a class
    return not (
        socket.socket.__module__ == "socket"
        and inspect.ismethoddescriptor(connect)
        and getattr(socket.getaddrinfo, "__globals__", None) is vars(socket)  # wrappers copy `__module__`
        and inspect.isbuiltin(time.monotonic)
    )
