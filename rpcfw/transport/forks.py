"""Closes rpcfw's sockets in forked child processes.

Close-on-exec does not apply to `os.fork`. If a child kept a listening socket, connections would queue without being
accepted. If it kept a connection, the peer would not see it close.
"""

import asyncio
import contextlib
import os
import sys
import weakref
from typing import Protocol


class _Socket(Protocol):
    def fileno(self) -> int: ...


_sockets: dict[int, tuple[tuple[int, int], weakref.ref[asyncio.AbstractEventLoop] | None]] = {}
"""Maps each descriptor to its file identity and event loop. An entry remains until the number is reused."""


def close_on_fork(socket: _Socket | None, loop: asyncio.AbstractEventLoop | None = None) -> None:
    """Close a socket in every child process that is forked from now on.

    Args:
        socket: The socket. None is ignored.
        loop: The event loop that uses the socket. If it is not running at the time of the fork, the child keeps the
            socket, so that a daemonized child can run the loop.
    """
    # Windows cannot fork. A loop with a `network` is simulated, and has no real sockets.
    if socket is None or sys.platform == "win32" or hasattr(loop, "network"):
        return
    descriptor = socket.fileno()
    if identity := _identity(descriptor):
        _sockets[descriptor] = identity, None if loop is None else weakref.ref(loop)


def _identity(descriptor: int) -> tuple[int, int] | None:
    try:
        status = os.fstat(descriptor)
    except OSError:
        return None
    # An inode number of 0 cannot distinguish this socket from a later one with the same descriptor.
    return (status.st_dev, status.st_ino) if status.st_ino else None


def _close_in_child() -> None:
    for descriptor, (identity, owner) in list(_sockets.items()):
        loop = None if owner is None else owner()
        # If the identity differs, the socket was closed, and its number may now belong to an unrelated file.
        if (loop is None or loop.is_running()) and _identity(descriptor) == identity:
            del _sockets[descriptor]
            # Keep the descriptor number occupied, because the inherited socket object may still close it.
            with contextlib.suppress(OSError), open(os.devnull, "rb", buffering=0) as null:
                os.dup2(null.fileno(), descriptor, inheritable=False)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_in_child)
