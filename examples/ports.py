"""Reserve ports for servers that need their addresses before they start, such as cluster members.

Other servers should listen on port 0 and report the port they were assigned.
"""

import contextlib
import itertools
import random
import socket

_HOST = "127.0.0.1"
_PORTS = range(20_000, 32_000)  # below the ephemeral port range


def free_port() -> int:
    """Return an unused loopback port. This function will not return it again, in any process, for one minute.

    The server must set ``SO_REUSEADDR``, as most servers do. Raises OSError if no port is free.
    """
    start = random.SystemRandom().randrange(len(_PORTS))
    for port in itertools.chain(_PORTS[start:], _PORTS[:start]):
        with contextlib.suppress(OSError):
            _reserve(port)
            return port
    raise OSError(
        f"no free port from {_PORTS[0]} to {_PORTS[-1]} on {_HOST}; stop the processes that are using them"
    )


def free_url() -> str:
    """Return a ``tcp://`` URL for a port from `free_port`."""
    return f"tcp://{_HOST}:{free_port()}"


def _reserve(port: int) -> None:
    """Leave a connection in TIME_WAIT on the port: only sockets with SO_REUSEADDR can bind it then."""
    with socket.socket() as listener:
        listener.bind((_HOST, port))  # without SO_REUSEADDR, so this fails if the port is reserved
        listener.listen()
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # the connection inherits it
        with socket.create_connection((_HOST, port)) as client:
            listener.accept()[0].close()  # TIME_WAIT is on the side that closes first
            client.recv(1)
