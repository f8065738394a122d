"""Remembers the keys that a full store has evicted, so that their calls do not run again."""

import math
from collections import Counter
from hashlib import blake2b

_HASH_BYTES = 8
_BUCKETS = 4096
_PERIODS = 10
"""The number of groups into which `keep_s` divides the keys. All keys of a group expire together."""


class EvictedKeys:
    """A set of key hashes, each of which is kept for `keep_s` after its call, and at most a tenth longer.

    The hashes are packed into byte arrays, because a `set` would take ten times as much memory.
    """

    def __init__(self, keep_s: float, max_bytes: int) -> None:
        self._keep_s = keep_s
        self._period_s = keep_s / _PERIODS
        self._max_count = max_bytes // _HASH_BYTES
        # Both are by the period in which the calls have ended.
        self._buckets: dict[int, dict[int, bytearray]] = {}
        self._counts = Counter[int]()

    @property
    def is_full(self) -> bool:
        """Whether the hashes take `max_bytes`. Keys can still be added, because none may be forgotten."""
        return self._counts.total() >= self._max_count

    def __contains__(self, key: bytes) -> bool:
        if not self._buckets:
            return False
        bucket, hashed = _hash(key)
        return any(hashed in buckets.get(bucket, b"") for buckets in self._buckets.values())

    def add(self, key: bytes, ended_at: float) -> None:
        """Remember the key of a call that has ended at an event loop time."""
        period = math.floor(ended_at / self._period_s)
        bucket, hashed = _hash(key)
        buckets = self._buckets.setdefault(period, {})
        buckets.setdefault(bucket, bytearray()).extend(hashed)
        self._counts[period] += 1

    def expire(self, now: float) -> None:
        """Forget the periods that have ended at least `keep_s` ago."""
        for period in list(self._buckets):
            if (period + 1) * self._period_s + self._keep_s <= now:
                del self._buckets[period]
                del self._counts[period]


def _hash(key: bytes) -> tuple[int, bytes]:
    """Return the number of a key's bucket, and the hash to store there."""
    digest = blake2b(key, digest_size=_HASH_BYTES + 2).digest()
    return int.from_bytes(digest[_HASH_BYTES:]) % _BUCKETS, digest[:_HASH_BYTES]
