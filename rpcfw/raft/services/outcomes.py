"""The stored outcomes of commands, and the keys of those that were evicted. Both prevent duplicates."""

from __future__ import annotations

from collections import OrderedDict

Stored = tuple[float, str, bytes]
"""The time of a command, and its `Outcome`."""
_OUTCOME_BYTES = 200
_KEY_BYTES = 8
_BUCKETS = 4096
_GENERATED_BYTES, _CHOSEN_BYTES = 256 * _KEY_BYTES, 1024 * _KEY_BYTES
"""The size of a bucket of evicted keys. Keys that a caller chose or retried have their own, larger buckets."""


class Outcomes:
    """The outcomes of recent commands, by idempotency key.

    Members can know different digests and evicted keys, so these may affect a reply or a proposal, but never the state.

    Attributes:
        digests: the digest of each command's arguments, if the caller chose or retried its key.
        evicted: the first bytes of evicted keys, in buckets. A set would take ten times as much memory.
        sizes: the sizes that rpcfw 0.3 counts for results, which it encodes differently.
        evicted_until: the time of the last evicted outcome.
    """

    def __init__(
        self,
        stored: dict[bytes, Stored],
        digests: dict[bytes, str],
        evicted: dict[int, bytearray],
        sizes: dict[bytes, int],
        until: float,
    ) -> None:
        self.stored = OrderedDict(stored)
        self.digests, self.evicted, self.evicted_until = digests, evicted, until
        self.sizes = sizes
        self._bytes = sum(_OUTCOME_BYTES + sizes.get(key, len(each[2])) for key, each in stored.items())

    def add(self, key: bytes, outcome: Stored, max_bytes: int) -> None:
        """Store an outcome, and evict the oldest ones that exceed the limit."""
        self.stored[key] = outcome
        self._bytes += _OUTCOME_BYTES + self.sizes.get(key, len(outcome[2]))
        while self._bytes > max_bytes:
            key, (self.evicted_until, _, value) = self.stored.popitem(last=False)
            self._bytes -= _OUTCOME_BYTES + self.sizes.pop(key, len(value))
            at, limit = key[-1] << 4 | key[0] & 15, _GENERATED_BYTES
            if self.digests.pop(key, ""):
                at, limit = at + _BUCKETS, _CHOSEN_BYTES
            bucket = self.evicted.get(at) or self.evicted.setdefault(at, bytearray())
            bucket += key[:_KEY_BYTES]
            if len(bucket) > limit:
                del bucket[:_KEY_BYTES]

    def has_run(self, key: bytes) -> bool:
        """Return whether a command with this key is known to have run."""
        if key in self.stored:
            return True
        if not (evicted := self.evicted):
            return False
        at, start = key[-1] << 4 | key[0] & 15, key[:_KEY_BYTES]
        return evicted.get(at, b"").find(start) >= 0 or evicted.get(at + _BUCKETS, b"").find(start) >= 0
