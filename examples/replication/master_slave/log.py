"""A log of changes, used as the master's binary log and as a slave's relay log. Promotion keeps the same log."""

import bisect
from collections.abc import Iterable, Sequence

from examples.replication.master_slave.messages import Change, Position

MOST_CHANGES = 1000
MOST_CHARACTERS = 256 * 1024
"""Maximum size of a batch. A larger change is sent on its own."""


class Log:
    """An ordered list of changes. Indexes start at 1."""

    def __init__(self, changes: Iterable[Change] = ()) -> None:
        self._changes = list(changes)

    @property
    def last(self) -> Position:
        """The position of the last change."""
        return self.at(len(self._changes))

    def at(self, index: int) -> Position:
        """Return the position of the change at `index`."""
        return self._changes[index - 1].position if index else Position()

    def append(self, epoch: int, key: str | None = None, value: str | None = None) -> Change:
        """Append a new change on the master."""
        change = Change(Position(epoch, len(self._changes) + 1), key, value)
        self._changes.append(change)
        return change

    def shared_with(self, other: Position) -> Position:
        """Return the last position that a log ending at `other` can have in common with this one."""
        known = bisect.bisect_right(self._changes, other.epoch, key=lambda change: change.position.epoch)
        return self.at(min(other.index, known))

    def between(self, after: int, last: int) -> tuple[Change, ...]:
        """Return up to one batch of the changes from index `after` (exclusive) to `last` (inclusive)."""
        found: list[Change] = []
        characters = 0
        for change in self._changes[after : min(last, after + MOST_CHANGES)]:
            characters += len(change.key or "") + len(change.value or "")
            if found and characters > MOST_CHARACTERS:
                break
            found.append(change)
        return tuple(found)

    def replace(self, after: Position, changes: Sequence[Change]) -> tuple[list[Change], int] | None:
        """Merge changes from the master. Return the new changes and the number of local changes discarded.

        Return None if this log does not match at `after`.
        """
        if after.index > len(self._changes) or self.at(after.index) != after:
            return None
        new = [change for change in changes if not self._has(change.position)]
        dropped = 0
        if new:
            dropped = len(self._changes) - (new[0].position.index - 1)
            del self._changes[new[0].position.index - 1 :]
            self._changes += new
        return new, dropped

    def _has(self, position: Position) -> bool:
        return position.index <= len(self._changes) and self.at(position.index) == position
