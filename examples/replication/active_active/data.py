"""A server's data: last-write-wins registers, and counters that never lose an update.

Each change has a source, which is the server that accepted it, and a sequence number. A server summarizes its state as
the highest number per source (a version vector), and only needs the changes beyond that.
"""

from collections import deque
from collections.abc import Mapping

import msgspec

from examples.replication.active_active.clock import Stamp

MOST_LOST = 1000


class Write(msgspec.Struct, frozen=True, tag=True):
    """A write to a register.

    Attributes:
        seen: the number of the latest write to this register, per source, that preceded this write.
    """

    key: str
    source: str
    number: int
    value: str
    stamp: Stamp
    seen: dict[str, int]

    def has_seen(self, other: Write) -> bool:
        """Return whether this write was made with knowledge of `other`."""
        return self.seen.get(other.source, 0) >= other.number


class Tally(msgspec.Struct, frozen=True, tag=True):
    """The totals that one server has added to and subtracted from a counter."""

    key: str
    source: str
    number: int
    added: int
    removed: int


class Known(msgspec.Struct, frozen=True, tag=True):
    """A marker that all changes up to these numbers have been received or superseded."""

    numbers: dict[str, int]


Change = Write | Tally | Known


class Data:
    """The data of one server.

    Attributes:
        known: the highest change number of each source.
        lost: the most recent writes that were overwritten by a concurrent write.
    """

    def __init__(self, server: str) -> None:
        self.known: dict[str, int] = {server: 0}
        self.lost: deque[Write] = deque(maxlen=MOST_LOST)
        self.server = server
        self._registers: dict[str, Write] = {}
        self._counters: dict[str, dict[str, Tally]] = {}
        self._by_number: dict[str, dict[int, Write | Tally]] = {}

    def has_same(self, other: Data) -> bool:
        """Return whether `other` has the same registers and counters."""
        return (self._registers, self._counters) == (other._registers, other._counters)

    def value(self, key: str) -> str | None:
        """Return the value of a register."""
        write = self._registers.get(key)
        return None if write is None else write.value

    def total(self, key: str) -> int:
        """Return the value of a counter."""
        return sum(tally.added - tally.removed for tally in self._counters.get(key, {}).values())

    def write(self, key: str, value: str, stamp: Stamp) -> Write:
        """Set a register."""
        before = self._registers.get(key)
        seen = {} if before is None else {**before.seen, before.source: before.number}
        write = Write(key, self.server, self._next(), value, stamp, seen)
        self.merge(write)
        return write

    def add(self, key: str, amount: int) -> Tally:
        """Change a counter."""
        own = self._counters.get(key, {}).get(self.server)
        added, removed = (0, 0) if own is None else (own.added, own.removed)
        tally = Tally(key, self.server, self._next(), added + max(amount, 0), removed + max(-amount, 0))
        self.merge(tally)
        return tally

    def _next(self) -> int:
        self.known[self.server] += 1
        return self.known[self.server]

    def restore(self, change: Change) -> None:
        """Apply a change that was read from this server's disk, including its own changes."""
        self.merge(change)
        if not isinstance(change, Known) and change.source == self.server:
            self.known[self.server] = max(self.known[self.server], change.number)

    def merge(self, change: Change) -> None:
        """Merge a change. Merging is commutative and idempotent."""
        if isinstance(change, Known):
            self.known = {
                source: max(self.known.get(source, 0), change.numbers.get(source, 0))
                for source in sorted({*self.known, *change.numbers})
            }
        elif isinstance(change, Tally):
            tallies = self._counters.setdefault(change.key, {})
            before = tallies.get(change.source)
            if before is None or before.number < change.number:
                tallies[change.source] = change
                self._list(change, before)
        else:
            self._merge(change)

    def _merge(self, write: Write) -> None:
        before = self._registers.get(write.key)
        if before is None or before.stamp < write.stamp:
            self._registers[write.key] = write
            self._list(write, before)
        if before is not None and before.stamp != write.stamp:
            earlier, later = sorted((before, write), key=lambda each: each.stamp)
            if not later.has_seen(earlier) and earlier not in self.lost:
                self.lost.append(earlier)

    def _list(self, change: Write | Tally, before: Write | Tally | None) -> None:
        """Index a change by source and number, replacing the change that it supersedes."""
        if before is not None:
            del self._by_number[before.source][before.number]
        self._by_number.setdefault(change.source, {})[change.number] = change

    def beyond(self, known: Mapping[str, int]) -> list[Change]:
        """Return the changes missing from a server with the version vector `known`, in merge order."""
        new: list[Change] = []
        for source, changes in self._by_number.items():
            numbers = range(known.get(source, 0) + 1, self.known.get(source, 0) + 1)
            if len(numbers) < len(changes):
                new += [changes[number] for number in numbers if number in changes]
            else:
                new += [change for number, change in changes.items() if number in numbers]
        if new or any(known.get(source, 0) < number for source, number in self.known.items()):
            new.append(Known(dict(self.known)))
        return new
