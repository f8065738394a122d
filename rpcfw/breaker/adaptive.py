"""The older path of `rpcfw.breaker.adaptive_throttle`, for programs that import from it."""

from rpcfw.breaker.adaptive_throttle import Adaptive

__all__ = ["Adaptive"]
