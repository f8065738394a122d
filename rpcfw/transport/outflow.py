"""Tracks written data on its way to the peer.

The data passes through up to three buffers: that of the TLS layer, that of the TCP transport, and that of the kernel.
`Link.get_write_buffer_size` only reports the first one.

On Linux and macOS, the server detects progress in the kernel's send buffer. On other systems and in simulations, it
only sees progress when that buffer accepts more data, so a very slow client may need a larger `stall_s`.

With TLS, every protocol writes a large message in slices, because the TLS layer passes one write of any size on
without pausing.
"""

from __future__ import annotations

import asyncio
import gc
import math
import socket
import sys
from collections.abc import Callable
from typing import Any

from rpcfw.transport.link import Link

if sys.platform == "linux":
    import fcntl
    import termios

_SO_NWRITE = 0x1024
"""The socket option of macOS for the number of bytes in the send buffer."""
_MIN_KERNEL_BYTES = 4096
"""Less data in the kernel is ignored, because the peer's kernel acknowledges a ping even if its process is frozen."""
_FIRST_POLL_S = 0.001
_MAX_POLL_S = 0.25


class Outflow:
    """Reports how much of a link's data is still on its way, and whether the peer is reading it."""

    __slots__ = ("_last_size", "_link", "_read_at", "_socket", "_tcp")

    def __init__(self, link: Link) -> None:
        self._link = link
        self._tcp = _transport_below_tls(link)
        self._socket = link.get_extra_info("socket")
        self._last_size = 0
        self._read_at = -math.inf

    def unsent(self) -> int:
        """Return the number of written bytes that have not left this process."""
        size = self._link.get_write_buffer_size()
        if self._tcp is not None:
            size += self._tcp.get_write_buffer_size()
        return size

    def undelivered(self) -> int:
        """Return the number of unsent bytes, plus those in the kernel if the platform reports them."""
        size = self.unsent()
        if self._socket is not None and (in_kernel := _kernel_bytes(self._socket)) >= _MIN_KERNEL_BYTES:
            size += in_kernel
        return size

    def last_read_at(self, now: float) -> float:
        """Return when the peer was last seen to read. Call this periodically while waiting for the peer."""
        # The kernel only accepts more data once much of its buffer is free, which can take a slow reader minutes.
        size = self.undelivered()
        if size < self._last_size:
            self._read_at = now
        self._last_size = size
        return self._read_at

    def record_read(self, now: float) -> None:
        """Record that the peer has read. Call this in `resume_writing`, because new data will refill the buffers."""
        self._read_at = now

    def is_closing(self) -> bool:
        """Return whether the link is closing or lost. A TLS link itself reports a loss one loop iteration late."""
        return self._link.is_closing() or (self._tcp is not None and self._tcp.is_closing())

    def close_after(self, remaining: Callable[[], int], poll_s: float = _FIRST_POLL_S) -> None:
        """Close the link once `remaining` returns 0. The caller must abort the link if the peer stops reading.

        A closed TLS link discards its data after 30 seconds, even if the peer is still reading. No event reports that
        all buffers are empty, so this method polls.
        """
        if self._link.is_closing():
            return
        if remaining():
            next_poll_s = min(2 * poll_s, _MAX_POLL_S)
            asyncio.get_running_loop().call_later(poll_s, self.close_after, remaining, next_poll_s)
        else:
            self._link.close()


def _transport_below_tls(link: Link) -> Link | None:
    """Return the transport that carries the encrypted data of a TLS link, or None if there is no known one."""
    # A tunnel has no socket, but reports the TLS details of the connection that carries it.
    if link.get_extra_info("ssl_object") is None or link.get_extra_info("socket") is None:
        return None
    protocol = link.get_extra_info("uvloop.sslproto")
    if protocol is None:
        return getattr(getattr(link, "_ssl_protocol", None), "_transport", None)
    # uvloop keeps the transport in a C field, which only the garbage collector reveals.
    fields = gc.get_referents(protocol)
    return next((field for field in fields if type(field).__name__ == "TCPTransport"), None)


def _kernel_bytes(sock: Any) -> int:
    """Return the number of bytes that the peer has not acknowledged, or 0 if that is unknown."""
    size = 0
    try:
        if sys.platform == "linux":
            size = int.from_bytes(fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4)), sys.byteorder)
        elif sys.platform == "darwin":
            size = sock.getsockopt(socket.SOL_SOCKET, _SO_NWRITE)
    except (OSError, ValueError, AttributeError):  # the socket is closed, or is not a real one
        return 0
    return size
