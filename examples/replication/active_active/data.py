"""What a server has: registers, of which the last write wins, and counters, which lose nothing.

Every change has a source, the server that took it, and a number there. So a server can say in a few words what it
knows: the highest number of each source. What another one has beyond that is all it needs.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import TypeAlias

import msgspec

from examples.replication.active_active.clock import Stamp

MOST_LOST = 1000


class Write(msgspec.Struct, frozen=True, tag=True):
    """A value of a register.

    Attributes:
        seen: of each source the latest write to this register that its writer had before him.
    """

    key: str
    source: str
    number: int
    value: str
    stamp: Stamp
    seen: dict[str, int]

    def has_seen(self, other: Write) -> bool:
        """Whether it was meant to take the other's place."""
        return self.seen.get(other.source, 0) >= other.number


class Tally(msgspec.Struct, frozen=True, tag=True):
    """What one server has added to a counter, and taken away, from the beginning."""

    key: str
    source: str
    number: int
    added: int
    removed: int


class Known(msgspec.Struct, frozen=True, tag=True):
    """All changes up to these numbers are known, or what has taken their place."""

    numbers: dict[str, int]


Change: TypeAlias = Write | Tally | Known


class Data:
    """The data of one server.

    Attributes:
        known: the highest number of each source.
        lost: writes that lost against one whose writer did not know of them; the latest of them.
    """

    def __init__(self, server: str) -> None:
        self.known: dict[str, int] = {server: 0}
        self.lost: deque[Write] = deque(maxlen=MOST_LOST)
        self.server = server
        self._registers: dict[str, Write] = {}
        self._counters: dict[str, dict[str, Tally]] = {}
        self._by_number: dict[str, dict[int, Write | Tally]] = {}

    def has_same(self, other: Data) -> bool:
        """Whether both have the same registers and counters."""
        return (self._registers, self._counters) == (other._registers, other._counters)

    def value(self, key: str) -> str | None:
        """What a register holds."""
        write = self._registers.get(key)
        return None if write is None else write.value

    def total(self, key: str) -> int:
        """What a counter shows."""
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
        """Take in a change that this server has had on its disk, its own ones too."""
        self.merge(change)
        if not isinstance(change, Known) and change.source == self.server:
            self.known[self.server] = max(self.known[self.server], change.number)

    def merge(self, change: Change) -> None:
        """Take in a change. Any order will do, and so will any number of times."""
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
        """Have a change be found by its source and number, in place of the one before."""
        if before is not None:
            del self._by_number[before.source][before.number]
        self._by_number.setdefault(change.source, {})[change.number] = change

    def beyond(self, known: Mapping[str, int]) -> list[Change]:
        """The changes that a server lacks which knows each source up to these numbers, in the order to merge them."""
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
