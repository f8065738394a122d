"""Options for calls between servers: a dead peer is given up after a second, and one that is back is called at once."""

from __future__ import annotations

import rpcfw

ANSWER_S = 1.0
"""A server that takes longer is taken for dead."""
OPTIONS = rpcfw.ConnectionOptions(
    attempt_s=0.3,  # a host without power refuses no connection
    first_backoff_s=0.05,  # a server that comes back is needed at once
    max_backoff_s=0.2,
    keepalive_s=1.0,  # a connection to a server that was restarted is no good
    keepalive_timeout_s=0.5,
)
LIMITS = rpcfw.Limits(min_ping_interval_s=0.2)  # of a server, so that it accepts these pings

_MISTAKES = {
    rpcfw.Code.INVALID_ARGUMENT,
    rpcfw.Code.FAILED_PRECONDITION,
    rpcfw.Code.UNIMPLEMENTED,
    rpcfw.Code.UNAUTHENTICATED,
    rpcfw.Code.PERMISSION_DENIED,
}


def check(error: rpcfw.RpcError) -> None:
    """Raise an error that would come again with each attempt, such as one of a wrong login or interface."""
    if error.code in _MISTAKES:
        raise error


def connect(endpoint: str) -> rpcfw.Client:
    """A client for one peer. Its user tries again by itself."""
    return rpcfw.connect(endpoint, timeout_s=ANSWER_S, retry=None, options=OPTIONS)
