"""Concurrency and rate limiting algorithms, and the measurements they rely on. Middleware applies them to calls.

The algorithms perform no I/O and take the current time as an argument. Only `LagMeter` and `Turns` use the event loop.
"""

from rpcfw._imports import _keeper
from rpcfw.limiter.budget import RetryBudget
from rpcfw.limiter.concurrency import Concurrency
from rpcfw.limiter.gradient import Gradient
from rpcfw.limiter.lag import LagMeter
from rpcfw.limiter.priority import PRIORITY, Priority, priority_of
from rpcfw.limiter.token_bucket import TokenBucket
from rpcfw.limiter.turns import Turns

__all__ = [
    "PRIORITY",
    "Concurrency",
    "Gradient",
    "LagMeter",
    "Priority",
    "RetryBudget",
    "TokenBucket",
    "Turns",
    "priority_of",
]

_keeper.keep(__name__)  # keeps these modules loaded even if `mock.patch.dict(sys.modules)` removes them
