"""Concurrency and rate limiting algorithms, and the measurements they rely on. Middleware applies them to calls.

They do no I/O, and the caller passes in the time. Only `LagMeter` and `Turns` use the event loop.
"""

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
