"""Directs new connections away from a worker that is not ready yet, or is being replaced.

The kernel distributes connections among all workers that listen on a port, so a new worker waits before it listens.
Each worker has its own listening socket, and Linux resets the connections that are queued on a socket when it closes.
Source: socket(7), SO_ATTACH_REUSEPORT_CBPF.
"""

from __future__ import annotations

import array
import asyncio
import contextlib
import os
import socket
import struct
import sys
from collections.abc import Sequence

from rpcfw._cli.output import say
from rpcfw.health import Health

REMINDER_S = 60.0
"""Seconds between the warnings of a worker that is not ready."""
HANDSHAKES_S = 0.25
"""Seconds that a worker keeps accepting after steering, for the handshakes that are in progress."""
_SO_ATTACH_REUSEPORT_CBPF = 51
_BPF_RETURN = 0x06


async def until_ready(health: Health, disabled: Sequence[str], worker: int) -> None:
    """Wait until all readiness checks pass and only `disabled` services are NOT_SERVING, or the server shuts down."""
    while problem := _problem(health, disabled):
        say(
            f"warning: the new worker {worker} (pid {os.getpid()}) is not ready: {problem}; "
            "it takes no calls until it is; to try another release, send SIGHUP to the supervisor; "
            "to deploy this one anyway, restart the command"
        )
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REMINDER_S):
                while _problem(health, disabled) == problem:
                    await health.changed()


def _problem(health: Health, disabled: Sequence[str]) -> str:
    if health.ended:
        return ""
    problems = [f"the readiness check {name} fails" for name in health._failing.values()]
    problems += [f"{name} is NOT_SERVING" for name in health.unhealthy() if name not in disabled]
    return ", ".join(problems)


def steer_to_replacement(workers: int) -> None:
    """Send new connections on this process's shared ports to the newest worker. Does nothing except on Linux."""
    # The kernel numbers a port's sockets in the order in which they began to listen, so the replacement has the index
    # `workers`. Once this process stops listening, that index is out of range and connections are distributed as usual.
    if sys.platform == "linux":
        program = array.array("B", struct.pack("HBBI", _BPF_RETURN, 0, 0, workers))
        with contextlib.suppress(OSError):  # /proc is not mounted
            for name in os.listdir("/proc/self/fd"):
                with contextlib.suppress(OSError):  # not a socket, or closed in the meantime
                    _attach(int(name), struct.pack("HP", 1, program.buffer_info()[0]))


def _attach(descriptor: int, program: bytes) -> None:
    found = socket.socket(fileno=descriptor)
    try:
        options = (socket.SO_ACCEPTCONN, socket.SO_REUSEPORT)
        if all(found.getsockopt(socket.SOL_SOCKET, option) for option in options):
            found.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_REUSEPORT_CBPF, program)
    finally:
        found.detach()
