"""Directs new connections away from a worker that is being replaced.

Each worker has its own listening socket, and Linux resets the connections that are queued on a socket when it closes.
Source: socket(7), SO_ATTACH_REUSEPORT_CBPF.
"""

import array
import contextlib
import os
import socket
import struct
import sys

HANDSHAKES_S = 0.25
"""Seconds that a worker keeps accepting after steering, for the handshakes that are in progress."""
_SO_ATTACH_REUSEPORT_CBPF = 51
_BPF_RETURN = 0x06


def steer_to_replacement(workers: int) -> None:
    """Send new connections on this process's shared ports to the newest worker. Does nothing except on Linux."""
    # The kernel numbers a port's sockets in the order in which they began to listen, so the replacement has the index
    # `workers`. Once this process stops listening, that index is out of range and connections are distributed as usual.
    if sys.platform == "linux":
        # This BPF program is a single `struct sock_filter`, which returns the index of the socket to use.
        program = array.array("B", struct.pack("HBBI", _BPF_RETURN, 0, 0, workers))
        with contextlib.suppress(OSError):  # /proc is not mounted
            for name in os.listdir("/proc/self/fd"):
                with contextlib.suppress(OSError):  # not a socket, or closed in the meantime
                    # The option's value is a `struct sock_fprog`: the number of instructions, and their address.
                    _attach(int(name), struct.pack("HP", 1, program.buffer_info()[0]))


def _attach(descriptor: int, program: bytes) -> None:
    """Attach the program to a descriptor if it is a listening socket on a shared port."""
    found = socket.socket(fileno=descriptor)
    try:
        options = (socket.SO_ACCEPTCONN, socket.SO_REUSEPORT)
        if all(found.getsockopt(socket.SOL_SOCKET, option) for option in options):
            found.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_REUSEPORT_CBPF, program)
    finally:
        found.detach()
