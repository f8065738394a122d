"""The error of a call that is refused for load. All limits use it, and `Retry` knows it."""

from __future__ import annotations

import math
from typing import Any

from rpcfw._core.call import Call
from rpcfw.errors import Code, RpcError

_EARLY = 0.05


def refusal(call: Call, why: str, retry_after_s: float = math.nan) -> RpcError:
    """RESOURCE_EXHAUSTED, with ``executed=False``: the call may be repeated, here later or at another server at once.

    Args:
        call: the refused call.
        why: the figures, and what to do.
        retry_after_s: how long the same call would fail again, if that is known; sent in the details.
    """
    details: dict[str, Any] = {"retry_after_s": retry_after_s} if math.isfinite(retry_after_s) else {}
    return RpcError(Code.RESOURCE_EXHAUSTED, f"{call.method.path}: {why}", details, executed=False)


def has_run_out(call: Call, began_at: float, now: float) -> bool:
    """Whether the time of a call that began here at `began_at` is over, or nearly.

    The caller's deadline passes a little earlier, since the request took time to arrive: so its RESET comes first.
    """
    return now >= call.deadline - (call.deadline - began_at) * _EARLY  # NaN without a deadline
