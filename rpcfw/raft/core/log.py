"""The log of one node: entries since the last snapshot, and how far they have been written.

Only the current leader's entries ever replace others, and only from the first that differs (section 5.3 of the paper):
a message that arrives late must not cut off what was confirmed since.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from operator import attrgetter

from rpcfw.raft.core.configuration import Configuration
from rpcfw.raft.core.messages import Entry, Snapshot

_ENTRY_BYTES = 32
"""What an entry takes in a message beside its data, about."""
_term = attrgetter("term")


class Log:
    """Entries `start_index + 1` to `last_index`; of the one at `start_index` only the term is known.

    Attributes:
        snapshot: the latest. Some entries before it may be kept for followers that are a little behind.
        synced: every entry up to here is known to be on disk.
        truncations: how often entries were replaced, so that a write from before does not count for what came after.
    """

    def __init__(self, snapshot: Snapshot, entries: Sequence[Entry] = ()) -> None:
        self.truncations = 0
        self._begin(snapshot)
        if entries and entries[0].index <= snapshot.index:
            self.start_index, self.start_term = entries[0].index, entries[0].term
            self.last_index, self.last_term = self.start_index, self.start_term
            entries = entries[1:]
        self.extend(entries)
        if (
            self.term_at(snapshot.index) != snapshot.term
        ):  # an older log, of before the leader sent this snapshot
            self._begin(snapshot)
        self.synced = self._written = self.last_index

    def _begin(self, snapshot: Snapshot) -> None:
        self.snapshot = snapshot
        self.start_index = self.last_index = self.synced = self._written = snapshot.index
        self.start_term = self.last_term = snapshot.term
        self._entries: list[Entry] = []
        self._configurations = [(snapshot.index, snapshot.configuration)]

    # ------------------------------------------------------------------------------------------------- reading

    @property
    def configuration(self) -> Configuration:
        """The latest in the log, committed or not: a node always uses that one (section 6)."""
        return self._configurations[-1][1]

    @property
    def configuration_index(self) -> int:
        """Where the latest configuration stands."""
        return self._configurations[-1][0]

    def may_lead(self, node: str, commit: int) -> bool:
        """Whether the node votes in the latest configuration, or in one that holds until that is committed.

        A leader that removes itself may be the only one with the entry that does, and then nobody else could win
        (thesis, 4.2.2).
        """
        for index, configuration in reversed(self._configurations):
            if configuration.has_voter(node):
                return True
            if index <= commit:
                return False
        return False

    @property
    def is_new(self) -> bool:
        """Whether nothing was ever asked of the cluster that wrote it: there are neither commands nor changes."""
        return not self.start_index and all(
            entry.data is None and entry.configuration is None for entry in self._entries
        )

    def term_at(self, index: int) -> int | None:
        """The term of an entry, None where there is none or it is gone."""
        if index == self.last_index:
            return self.last_term
        if self.start_index < index < self.last_index:
            return self._entries[index - self.start_index - 1].term
        return self.start_term if index == self.start_index else None

    def between(self, first: int, last: int) -> tuple[Entry, ...]:
        """The entries from `first` to `last`, both included."""
        return tuple(self._entries[first - self.start_index - 1 : last - self.start_index])

    def batch(self, first: int, max_bytes: int) -> tuple[Entry, ...]:
        """Entries from `first` on, as many as fit, and at least one if there is any."""
        start = end = first - self.start_index - 1
        entries = self._entries
        size = 0
        while end < len(entries):
            size += _ENTRY_BYTES + len(entries[end].data or b"")
            if size > max_bytes and end > start:
                break
            end += 1
        return tuple(entries[start:end])

    def may_agree(self, index: int, term: int) -> tuple[int, int]:
        """The last entry up to `index` whose term is at most `term`, as index and term.

        Another log that has `term` at `index` can be the same as this one up to there, and no further. Where each side
        asks this in turn, one refusal skips a whole term (end of section 5.3).
        """
        index = min(index, self.last_index)
        if index < self.start_index:
            return index, 0
        position = bisect_right(self._entries, term, hi=index - self.start_index, key=_term)
        if position:
            entry = self._entries[position - 1]
            return entry.index, entry.term
        if self.start_term > term:
            return self.start_index - 1, 0
        return self.start_index, self.start_term

    # ------------------------------------------------------------------------------------------------- changing

    def append(self, entry: Entry) -> None:
        """Add the next entry."""
        if entry.index != self.last_index + 1:
            raise ValueError(f"entry {entry.index} cannot follow entry {self.last_index}: one is missing")
        self._entries.append(entry)
        self.last_index, self.last_term = entry.index, entry.term
        if entry.configuration is not None and entry.index > self.snapshot.index:
            self._configurations.append((entry.index, entry.configuration))

    def extend(self, entries: Iterable[Entry]) -> None:
        """Add the next entries."""
        for entry in entries:
            self.append(entry)

    def first_new(self, entries: Sequence[Entry]) -> int | None:
        """The position of the first entry that this log lacks, or has with another term; None when it has them all."""
        if not entries or entries[0].index > self.last_index:
            return 0 if entries else None
        for position, entry in enumerate(entries):
            if entry.index > self.start_index and self.term_at(entry.index) != entry.term:
                return position
        return None

    def truncate(self, index: int) -> None:
        """Drop the entry at `index` and all after it."""
        del self._entries[index - self.start_index - 1 :]
        self.last_index = index - 1
        self.last_term = self._entries[-1].term if self._entries else self.start_term
        while self._configurations[-1][0] >= index:
            self._configurations.pop()
        self.synced = min(self.synced, self.last_index)
        self._written = min(self._written, self.last_index)
        self.truncations += 1

    def restore(self, snapshot: Snapshot) -> None:
        """Begin anew after a snapshot of the leader."""
        self._begin(snapshot)
        self.synced = 0  # the snapshot itself is yet to be written
        self.truncations += 1

    def snapshot_at(self, index: int) -> Snapshot:
        """What a snapshot of the state after entry `index` has to say of itself."""
        term = self.term_at(index)
        if term is None:
            raise ValueError(
                f"entry {index} is not in the log, which has {self.start_index} to {self.last_index}"
            )
        configuration = next(its for at, its in reversed(self._configurations) if at <= index)
        return Snapshot(index, term, configuration)

    def compact(self, snapshot: Snapshot, keep: int) -> None:
        """Drop the entries that a snapshot replaces, except for the last `keep`."""
        if snapshot.index <= self.snapshot.index:
            return
        start = max(self.start_index, snapshot.index - keep)
        term = self.term_at(start)
        assert term is not None, f"snapshot at {snapshot.index}, log ends at {self.last_index}"
        del self._entries[: start - self.start_index]
        self.start_index, self.start_term = start, term
        self.snapshot = snapshot
        later = [pair for pair in self._configurations if pair[0] > snapshot.index]
        self._configurations = [(snapshot.index, snapshot.configuration), *later]

    # ------------------------------------------------------------------------------------------------- writing

    def take_unwritten(self) -> tuple[Entry, ...]:
        """Entries that nobody was asked to write yet; from now on somebody is."""
        if self._written == self.last_index:
            return ()
        entries = self.between(self._written + 1, self.last_index)
        self._written = self.last_index
        return entries

    def mark_synced(self, index: int, truncations: int) -> None:
        """Everything up to `index` is on disk, if nothing was replaced since it was taken."""
        if truncations == self.truncations and index > self.synced:
            self.synced = index
