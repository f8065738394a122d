"""A buffer of a store's recent changes for watchers, limited in both count and size."""

from bisect import bisect_right
from collections.abc import Callable, Iterable

import msgspec

MAX_CHANGES = 20_000
MAX_BYTES = 16 * 2**20
MAX_BATCH = 256
MAX_BATCH_BYTES = 2**20
_OVERHEAD_BYTES = 100
"""Approximate memory use of a change, excluding its key and value."""


class Change(msgspec.Struct, frozen=True, gc=False):
    """A change to a key.

    Attributes:
        value: the new value, or None if the key was deleted.
        revision: the store's revision. It increases with every change.
    """

    key: str
    value: bytes | None
    revision: int

    @property
    def size(self) -> int:
        """The approximate size in bytes."""
        return len(self.key) + len(self.value or b"") + _OVERHEAD_BYTES


class Changes:
    """All changes after a given revision.

    Attributes:
        after: the revision that precedes the oldest buffered change.
        kept: the buffered changes.
    """

    def __init__(self, after: int = 0, kept: Iterable[Change] = ()) -> None:
        self.after = after
        self.kept = [*kept]
        self._bytes = sum(change.size for change in self.kept)

    def add(self, change: Change) -> None:
        """Append a change. If the buffer is full, drop the older half."""
        self.kept.append(change)
        self._bytes += len(change.key) + len(change.value or b"") + _OVERHEAD_BYTES
        if len(self.kept) > MAX_CHANGES or self._bytes > MAX_BYTES:
            count = bytes_left = 0
            for change in reversed(self.kept):
                bytes_left += change.size
                if count == MAX_CHANGES // 2 or bytes_left > MAX_BYTES // 2:
                    break
                count += 1
            dropped = len(self.kept) - max(count, 1)
            self.after = self.kept[dropped - 1].revision
            del self.kept[:dropped]
            self._bytes = sum(change.size for change in self.kept)

    def since(self, after: int, matches: Callable[[str], bool]) -> tuple[list[Change], int]:
        """Return the next batch of changes to matching keys, and the revision up to which the batch is complete.

        Args:
            after: the revision to start after. It must be at least `self.after`.
        """
        found: list[Change] = []
        size = 0
        for index in range(bisect_right(self.kept, after, key=_revision_of), len(self.kept)):
            change = self.kept[index]
            if matches(change.key):
                size += change.size
                if found and (len(found) == MAX_BATCH or size > MAX_BATCH_BYTES):
                    break
                found.append(change)
            after = change.revision
        return found, after


def _revision_of(change: Change) -> int:
    return change.revision
