"""Debug mode, which `RPCFW_DEBUG=1` turns on so that a process can wait at a breakpoint.

A server then ignores deadlines, and lets a handler continue after its caller has gone. A client has no default timeout.
Neither gives up on a silent peer. Clients and servers read the variable when they are created, never during a call.
"""

import functools
import logging
import math
import os

BREAKPOINT_ADVICE = "if it is paused in a debugger, set RPCFW_DEBUG=1"
"""The end of an error about a silent peer."""
_ON = ("1", "true", "yes", "on")
_OFF = ("", "0", "false", "no", "off")


def is_debugging() -> bool:
    """Return whether debug mode is on. Raise ValueError if the variable has an invalid value."""
    value = os.environ.get("RPCFW_DEBUG", "")
    word = value.strip().lower()
    if word not in _ON and word not in _OFF:
        raise ValueError(
            f"the environment variable RPCFW_DEBUG must be 1 or 0, got {value!r:.40}; "
            "set it to 1 to wait at breakpoints, or unset it"
        )
    return word in _ON


def silence_limit_s(timeout_s: float) -> float:
    """Return how long to wait for a silent peer: `timeout_s`, or `math.inf` in debug mode."""
    return math.inf if is_debugging() else timeout_s


def announce_debugging() -> None:
    """Log that debug mode is on, unless this process has done so."""
    _announce(os.getpid())


@functools.cache
def _announce(pid: int) -> None:
    logging.getLogger("rpcfw").warning(  # no text from a peer, so it needs no escaping
        "RPCFW_DEBUG is set, so process %d ignores the deadlines of its callers, has no default timeout, and waits "
        "for silent peers; do not set it in production",
        pid,
    )
