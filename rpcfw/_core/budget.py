"""How much memory the connections of a client or server may hold for messages, and when they may take it.

Memory for a large body is best taken at once, but a peer could stop half-way and leave it taken. So each connection has
to earn what it takes early, by bytes that have come.
"""

from __future__ import annotations

LARGE_BYTES = 64 * 1024
"""Bodies of at least this size get buffers of their own."""

_TRUSTED_FOLD = 8
_MOST_TRUSTED_BYTES = 2 * 1024 * 1024
_MOST_EARNED_BYTES = 4 * 1024 * 1024
_EARLY_PART = 4
"""Only a fourth of a budget may be taken for bytes that have not arrived: peers which stop half-way leave the rest."""


class Budget:
    """The memory that all connections of one client or server may hold for messages.

    Args:
        limit: bytes in all.
    """

    __slots__ = ("limit", "used")

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.used = 0

    def take(self, size: int) -> bool:
        """Reserve; False when it would go over the limit."""
        if self.used + size > self.limit:
            return False
        self.used += size
        return True

    def take_early(self, size: int) -> bool:
        """Reserve for what has not come yet; False when it would take the use over a part of the limit."""
        return self.used + size <= self.limit // _EARLY_PART and self.take(size)

    def give(self, size: int) -> None:
        """Give back what was taken."""
        self.used -= size


class EarlyMemory:
    """Memory that one connection has taken for large bodies of which part has yet to come.

    Args:
        budget: what it is taken from.

    Attributes:
        taken: how much it is now.
    """

    __slots__ = ("_budget", "_earned", "taken")

    def __init__(self, budget: Budget) -> None:
        self._budget = budget
        self._earned = 0  # bytes of the messages that have come whole
        self.taken = 0

    def take(self, size: int, arrived: int) -> bool:
        """Take memory for a body of this size, if the peer has earned that.

        Together, the bodies of a connection get memory in proportion to what has arrived over it. So a peer that stops
        half-way cannot hold much more than it has sent.

        Args:
            size: of the body.
            arrived: how much of it has come.
        """
        if not LARGE_BYTES <= size <= _MOST_TRUSTED_BYTES:
            return False
        earned = max(_TRUSTED_FOLD * arrived, min(self._earned, _MOST_EARNED_BYTES))
        if self.taken + size > earned or not self._budget.take_early(size):
            return False
        self.taken += size
        return True

    def give(self, size: int) -> None:
        """Give back what was taken for a body."""
        self._budget.give(size)
        self.taken -= size

    def earn(self, size: int) -> bool:
        """A message of this size has come whole.

        Returns whether it was large, and what has come is enough for the next one whatever its size.
        """
        self._earned += size
        return size >= LARGE_BYTES and self._earned >= _MOST_TRUSTED_BYTES
