"""An idempotency cache for tests whose subject is not the choice of keys."""

from __future__ import annotations

from typing import Any

from rpcfw.middleware import IdempotencyCache, IdempotencyStore, MemoryIdempotencyStore


def one_tenant_cache(*, store: IdempotencyStore | None = None, **limits: Any) -> IdempotencyCache:
    """Create an `IdempotencyCache` that accepts keys such as "a". The limits are those of its default store."""
    if store is None:
        store = MemoryIdempotencyStore(**limits)
    return IdempotencyCache(store=store, scope=lambda call: None)
