"""Connection options for calls between servers, tuned to detect failures and recoveries within about a second."""

import rpcfw

ANSWER_S = 1.0
"""A server that takes longer than this to respond is presumed dead."""
OPTIONS = rpcfw.ConnectionOptions(
    attempt_s=0.3,  # connections to a powered-off host hang instead of being refused
    first_backoff_s=0.05,  # reconnect quickly when a server recovers
    max_backoff_s=0.2,
    keepalive_s=1.0,  # detect stale connections to a restarted server
    keepalive_timeout_s=0.5,
)
LIMITS = rpcfw.Limits(min_ping_interval_s=0.2)  # lets a server accept these frequent pings

_PERMANENT_CODES = {
    rpcfw.Code.INVALID_ARGUMENT,
    rpcfw.Code.FAILED_PRECONDITION,
    rpcfw.Code.UNIMPLEMENTED,
    rpcfw.Code.UNAUTHENTICATED,
    rpcfw.Code.PERMISSION_DENIED,
}


def check(error: rpcfw.RpcError) -> None:
    """Re-raise an error that retrying cannot fix, such as failed authentication or an interface mismatch."""
    if error.code in _PERMANENT_CODES:
        raise error


def connect(endpoint: str) -> rpcfw.Client:
    """Create a client for one peer. Automatic retries are disabled, because the caller retries."""
    return rpcfw.connect(endpoint, timeout_s=ANSWER_S, retry=None, options=OPTIONS)
