"""Helpers for rate and concurrency limiters, including the retryable error that they raise to reject a call."""

import math
from typing import Any

from rpcfw._core.call import Call
from rpcfw._core.runtime.clock import TIMER_ERROR_S
from rpcfw.errors import Code, RpcError

_EARLY = 0.05
"""A call counts as timed out once it is within this fraction of its timeout from the deadline."""


def refusal(call: Call, why: str, retry_after_s: float = math.nan) -> RpcError:
    """Create a `RESOURCE_EXHAUSTED` error with `executed=False`, which marks the call as safe to retry.

    Args:
        call: The rejected call.
        why: A description of the exceeded limit and how to resolve it.
        retry_after_s: The time until a retry can succeed, if known. It is included in the error details.
    """
    details: dict[str, Any] = {"retry_after_s": retry_after_s} if math.isfinite(retry_after_s) else {}
    return RpcError(Code.RESOURCE_EXHAUSTED, f"{call.method.path}: {why}", details, executed=False)


def has_run_out(call: Call, began_at: float, now: float) -> bool:
    """Return whether a call's deadline has expired or is about to expire. `began_at` is the call's start time.

    Because of network latency, the deadline expires slightly earlier on the client than on the server. The client may
    therefore cancel the call with a RESET frame just before the server's deadline.
    """
    margin_s = max((call.deadline - began_at) * _EARLY, TIMER_ERROR_S)
    # Without a deadline, the right side is inf - inf, which is NaN, so the result is False.
    return now >= call.deadline - margin_s
