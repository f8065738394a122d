"""Map keys to shards using only the shard names.

This uses rendezvous hashing, a form of consistent hashing. Each shard gets a score from its name and the key, and the
highest score wins. A new shard takes keys from all others, and no keys move between the existing shards.
"""

from collections.abc import Iterable
from hashlib import blake2b


def shard_of(key: str, shards: Iterable[str]) -> str:
    """Return the name of the key's shard."""
    return max(shards, key=lambda shard: (_score(key, shard), shard))


def _score(key: str, shard: str) -> bytes:
    return blake2b(key.encode(), key=blake2b(shard.encode(), digest_size=32).digest(), digest_size=8).digest()
