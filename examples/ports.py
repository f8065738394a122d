"""Ports for servers that have to know their addresses before they start, as members of a cluster do.

Any other server should listen on port 0, and tell which one it got.
"""

from __future__ import annotations

import contextlib
import random
import socket

_HOST = "127.0.0.1"
_PORTS = range(20_000, 32_000)  # below those that systems give to outgoing connections


def free_port() -> int:
    """An unused port of loopback, which no process gets from this function again for a minute.

    Its server must set ``SO_REUSEADDR``, as servers do. Raises OSError if there is no such port.
    """
    for port in random.SystemRandom().sample(_PORTS, len(_PORTS)):
        with contextlib.suppress(OSError):
            _reserve(port)
            return port
    raise OSError(f"no free port from {_PORTS[0]} to {_PORTS[-1]} on {_HOST}; end what holds them")


def free_url() -> str:
    """The ``tcp://`` address of a `free_port`."""
    return f"tcp://{_HOST}:{free_port()}"


def _reserve(port: int) -> None:
    """Leave a connection in TIME_WAIT on the port: only sockets with SO_REUSEADDR can bind it then."""
    with socket.socket() as listener:
        listener.bind((_HOST, port))  # without the option, so that it fails where the port is reserved
        listener.listen()
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # the connection inherits it
        with socket.create_connection((_HOST, port)) as client:
            listener.accept()[0].close()  # TIME_WAIT is on the side that closes first
            client.recv(1)
