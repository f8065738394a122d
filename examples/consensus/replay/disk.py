"""The disk of a simulated node. A crash keeps all synced data and possibly some unsynced data."""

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
        """Persist all records in `readies`."""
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
        """Simulate a power failure by keeping a random prefix of the unsynced records."""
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
        """Store a snapshot and drop the entries before `first`."""
        self.snapshot = snapshot
        if self.entries:
            del self.entries[: max(0, first - self.entries[0].index)]

    def stored(self) -> Stored:
        """Return the state that a restarting node reads."""
        return Stored(self.hard_state, self.snapshot, tuple(self.entries))
