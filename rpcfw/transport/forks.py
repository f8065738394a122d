"""Keeps rpcfw's sockets out of forked child processes.

Close-on-exec does not apply to `os.fork`. A child that keeps a listening socket takes connections that nobody accepts,
and one that keeps a connection hides its end from the peer.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import weakref
from typing import Protocol


class _Socket(Protocol):
    def fileno(self) -> int: ...


_sockets: dict[int, tuple[tuple[int, int], weakref.ref[asyncio.AbstractEventLoop] | None]] = {}
"""The identity and the loop of each descriptor. An entry outlives its socket, until the number is used again."""


def close_on_fork(socket: _Socket | None, loop: asyncio.AbstractEventLoop | None = None) -> None:
    """Close a socket in every child process that is forked from now on.

    Args:
        socket: None for a link without a socket.
        loop: the loop that uses the socket. If it is not running at the fork, the child keeps the socket and can run
            the loop itself, as a daemon does.
    """
    if socket is None or hasattr(loop, "network"):  # a simulated network has no descriptors
        return
    descriptor = socket.fileno()
    if identity := _identity(descriptor):
        _sockets[descriptor] = identity, None if loop is None else weakref.ref(loop)


def _identity(descriptor: int) -> tuple[int, int] | None:
    try:
        status = os.fstat(descriptor)
    except OSError:
        return None
    return (status.st_dev, status.st_ino) if status.st_ino else None


def _close_in_child() -> None:
    for descriptor, (identity, owner) in list(_sockets.items()):
        loop = None if owner is None else owner()
        if (loop is None or loop.is_running()) and _identity(descriptor) == identity:
            del _sockets[descriptor]
            # The number stays taken, because the inherited socket object may still close it.
            with contextlib.suppress(OSError), open(os.devnull, "rb", buffering=0) as null:
                os.dup2(null.fileno(), descriptor, inheritable=False)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_in_child)
