"""The older path of `rpcfw.middleware.idempotency.keys`, for programs that import from it."""

from rpcfw.middleware.idempotency.keys import DedupeKeys

__all__ = ["DedupeKeys"]
