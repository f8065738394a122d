"""The older path of `rpcfw.middleware.idempotency`, for programs that import from it."""

from rpcfw.call_keys import KEY, MEMORY, SPAN
from rpcfw.middleware.idempotency.cache import Dedupe
from rpcfw.middleware.idempotency.outcome import Outcome, unknown
from rpcfw.middleware.idempotency.store import MARGIN_S, DedupeMemory, DedupeStore

__all__ = ["KEY", "MARGIN_S", "MEMORY", "SPAN", "Dedupe", "DedupeMemory", "DedupeStore", "Outcome", "unknown"]
