"""The older path of `rpcfw.detector.heartbeat_timeout`, for programs that import from it."""

from rpcfw.detector.heartbeat_timeout import Misses

__all__ = ["Misses"]
