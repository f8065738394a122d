"""An idempotency cache for tests whose subject is not the choice of keys."""

from __future__ import annotations

import functools

from rpcfw.middleware import IdempotencyCache

one_tenant_cache = functools.partial(IdempotencyCache, scope=lambda call: None)
"""Creates an `IdempotencyCache` that accepts keys such as "a"."""
