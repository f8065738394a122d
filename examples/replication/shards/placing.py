"""Which shard a key belongs to, computed from the shards' names alone.

Rendezvous hashing, a form of consistent hashing: each shard gets a score from its name and the key, and the highest
wins. A shard that is added takes keys from all others, and no key moves between these.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b


def shard_of(key: str, shards: Iterable[str]) -> str:
    """The name of the key's shard."""
    return max(shards, key=lambda shard: (_score(key, shard), shard))


def _score(key: str, shard: str) -> bytes:
    return blake2b(key.encode(), key=blake2b(shard.encode(), digest_size=32).digest(), digest_size=8).digest()
