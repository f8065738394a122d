"""Detects a connection to a server whose event loop has stopped in the caller's own thread.

The kernel would accept that connection, but nothing could answer it. A server fixture under pytest-asyncio has this
problem if its loop has a wider scope than that of the test.
"""

import asyncio
import ipaddress
import os
import socket
import threading
import weakref
from collections.abc import Sequence

from rpcfw._core.runtime.running_loop import calling_thread
from rpcfw.transport.failure import StoppedLoop

_HANDOVER_S = 0.25
"""How long to wait for a stopped loop, because a program may be moving it to another thread."""

_servers = weakref.WeakValueDictionary[object, "OwnServer"]()
"""The servers of this process, by socket path or by IP address and port."""


class OwnServer:
    """Records the event loop and the thread of a listening socket, for as long as this object exists."""

    def __init__(self, listening: socket.socket) -> None:
        self._listening = listening
        self._loop = asyncio.get_running_loop()
        self._thread = threading.current_thread()
        address = listening.getsockname()
        if not isinstance(address, tuple):
            _servers[address] = self
        elif not _is_shared(listening):
            _servers[address[:2]] = self

    @property
    def waits_for_caller(self) -> bool:
        """Whether the socket is open, and its loop has stopped in the thread that is trying to connect."""
        return (
            self._listening.fileno() >= 0 and not self._loop.is_running() and self._thread is calling_thread()
        )


async def check_own_address(address: object) -> None:
    """Raise `StoppedLoop` if the server at a socket address cannot run while the calling thread waits for it."""
    server = _servers.get(address)
    if server is not None and server.waits_for_caller:
        await asyncio.sleep(_HANDOVER_S)
        if server.waits_for_caller:
            raise StoppedLoop(
                "this server was started in the same thread, on an event loop that is not running"
            )


async def check_own_port(hosts: Sequence[str], port: int) -> None:
    """Apply `check_own_address` to a port of some IP addresses."""
    for host in hosts:
        await check_own_address((host, port))
        wildcard = ("::" if ":" in host else "0.0.0.0", port)
        if wildcard in _servers and ipaddress.ip_address(host).is_loopback:
            await check_own_address(wildcard)


def _is_shared(listening: socket.socket) -> bool:
    """Return whether other servers may accept connections on the same port."""
    return hasattr(socket, "SO_REUSEPORT") and bool(
        listening.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT)
    )


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_servers.clear)  # the parent may run their loops
