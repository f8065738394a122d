"""Remembers which commands have run, so that a retry does not run one again.

A retry normally gets the stored outcome. Once that has been evicted, the start of its key is kept for a while longer,
so that the retry can at least be rejected. A stub generates a random key for each call, unless the caller chooses
one.
"""

from collections import OrderedDict

StoredOutcome = tuple[float, str, bytes]
"""The time of a command, and its `Outcome`."""
_OUTCOME_BYTES = 200
"""The approximate memory overhead of a stored outcome."""
_KEY_BYTES = 8
_BUCKETS = 4096
_GENERATED_BYTES, _CHOSEN_BYTES = 256 * _KEY_BYTES, 1024 * _KEY_BYTES
"""The size of a bucket of evicted keys. Keys that a caller chose or retried have their own, larger buckets."""


class StoredOutcomes:
    """The outcomes of recent commands, by idempotency key.

    `digests` and `evicted` can differ between members. They must never affect the replicated state, or the members
    would diverge. Only use them to choose a reply, or to decide whether to propose a command.

    Attributes:
        digests: the digest of each command's arguments, if the caller chose or retried its key.
        evicted: the first bytes of evicted keys, in buckets. A set would take ten times as much memory.
        sizes: the size that counts for a result, if not its stored size. Members must count alike to evict alike.
        evicted_until: the time of the last evicted outcome.
    """

    def __init__(
        self,
        stored: dict[bytes, StoredOutcome],
        digests: dict[bytes, str],
        evicted: dict[int, bytearray],
        sizes: dict[bytes, int],
        until: float,
    ) -> None:
        self.stored = OrderedDict(stored)
        self.digests = digests
        self.evicted = evicted
        self.evicted_until = until
        self.sizes = sizes
        self._bytes = sum(_OUTCOME_BYTES + sizes.get(key, len(each[2])) for key, each in stored.items())

    def add(self, key: bytes, outcome: StoredOutcome, max_bytes: int) -> None:
        """Store an outcome, and evict the oldest ones that exceed the limit."""
        self.stored[key] = outcome
        self._bytes += _OUTCOME_BYTES + self.sizes.get(key, len(outcome[2]))
        while self._bytes > max_bytes:
            oldest_key, (self.evicted_until, _, value) = self.stored.popitem(last=False)
            self._bytes -= _OUTCOME_BYTES + self.sizes.pop(oldest_key, len(value))
            # Keys are hashes, so any 12 of their bits select one of the 4,096 buckets evenly.
            at = oldest_key[-1] << 4 | oldest_key[0] & 15
            limit = _GENERATED_BYTES
            if self.digests.pop(oldest_key, ""):  # the caller chose or retried this key
                at = at + _BUCKETS
                limit = _CHOSEN_BYTES
            # `get` avoids creating a bytearray for each eviction.
            bucket = self.evicted.get(at) or self.evicted.setdefault(at, bytearray())
            bucket += oldest_key[:_KEY_BYTES]
            if len(bucket) > limit:
                del bucket[:_KEY_BYTES]

    def has_run(self, key: bytes) -> bool:
        """Return whether a command with this key is known to have run."""
        if key in self.stored:
            return True
        if not (evicted := self.evicted):
            return False
        # This is the same bucket as in `add`.
        at = key[-1] << 4 | key[0] & 15
        start = key[:_KEY_BYTES]
        return evicted.get(at, b"").find(start) >= 0 or evicted.get(at + _BUCKETS, b"").find(start) >= 0
