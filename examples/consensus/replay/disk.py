"""The disk of a simulated node. After a crash it has all that was synced, and perhaps a part of the rest."""

from __future__ import annotations

import random
from collections.abc import Iterable

from rpcfw.raft.core import Entry, HardState, Ready, Snapshot, Stored


class Disk:
    """Records in the order in which they were written: hard states, snapshots and entries."""

    def __init__(self, stored: Stored | None = None) -> None:
        stored = stored or Stored()
        self.hard_state = stored.hard_state
        self.snapshot = stored.snapshot
        self.entries = list(stored.entries)

    def sync(self, readies: Iterable[Ready]) -> None:
        """All of this is on disk now."""
        for ready in readies:
            if ready.hard_state is not None:
                self.hard_state = ready.hard_state
            if ready.snapshot is not None:
                self.snapshot, self.entries = ready.snapshot, []
            if ready.entries:
                self._add(ready.entries)

    def _add(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            if self.entries and entry.index <= self.entries[-1].index:
                del self.entries[entry.index - self.entries[0].index :]
            self.entries.append(entry)

    def lose_power(self, readies: Iterable[Ready], rng: random.Random) -> None:
        """Of what was written and not synced the first records may be there; the torn one is cut off."""
        records: list[HardState | Snapshot | Entry] = []
        for ready in readies:
            records += [record for record in (ready.hard_state, ready.snapshot, *ready.entries) if record]
        for record in records[: rng.randint(0, len(records))]:
            if isinstance(record, HardState):
                self.hard_state = record
            elif isinstance(record, Snapshot):
                self.snapshot, self.entries = record, []
            else:
                self._add([record])

    def compact(self, snapshot: Snapshot, first: int) -> None:
        """A snapshot was written; entries before `first` are dropped."""
        self.snapshot = snapshot
        if self.entries:
            del self.entries[: max(0, first - self.entries[0].index)]

    def stored(self) -> Stored:
        """What a node that starts finds."""
        return Stored(self.hard_state, self.snapshot, tuple(self.entries))
