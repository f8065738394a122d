"""Concurrency and rate limiting algorithms, and the measurements they rely on. Middleware applies them to calls.

The algorithms perform no I/O and take the current time as an argument. Only `LagMeter` and `Turns` use the event loop.
"""

from typing import TYPE_CHECKING

from rpcfw._imports import LazyNames, _keeper

if TYPE_CHECKING:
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

_SOURCES = {
    "rpcfw.limiter.budget": "RetryBudget",
    "rpcfw.limiter.concurrency": "Concurrency",
    "rpcfw.limiter.gradient": "Gradient",
    "rpcfw.limiter.lag": "LagMeter",
    "rpcfw.limiter.priority": "PRIORITY Priority priority_of",
    "rpcfw.limiter.token_bucket": "TokenBucket",
    "rpcfw.limiter.turns": "Turns",
}
if not TYPE_CHECKING:  # a type checker would accept any name
    _names = LazyNames(globals(), _SOURCES)
    __getattr__, __dir__ = _names.get, _names.listing

_keeper.keep(__name__)  # keeps this module loaded even if `mock.patch.dict(sys.modules)` removes it
