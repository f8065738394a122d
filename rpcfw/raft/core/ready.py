"""What a node wants done: the only way in which the core touches disk, network and application."""

from __future__ import annotations

from dataclasses import dataclass, field

from rpcfw.raft.core.configuration import Configuration
from rpcfw.raft.core.messages import Entry, HardState, Message, Snapshot


@dataclass(frozen=True, slots=True)
class Stored:
    """What a node's disk holds when the node starts: what its earlier `Ready`s had written."""

    hard_state: HardState = field(default_factory=HardState)
    snapshot: Snapshot = field(default_factory=Snapshot)
    entries: tuple[Entry, ...] = ()

    @classmethod
    def first(cls, *voters: str) -> Stored:
        """For the first start of a new cluster; the same for each of its voters.

        A node that joins later starts with an empty `Stored()` and waits for the leader.
        """
        return cls(snapshot=Snapshot(configuration=Configuration(tuple(sorted(voters)))))


@dataclass(frozen=True, slots=True)
class ReadIndex:
    """A read may be answered as soon as the application has applied entry `index`.

    With None it may not be answered here: the node is no longer the leader. Ask the next one.
    """

    ticket: int
    index: int | None


@dataclass(frozen=True, slots=True)
class Ready:
    """What to do now. Writes are done in the order of the `Ready`s; several may wait for one sync (group commit).

    Attributes:
        hard_state: to write, if it changed.
        snapshot: replaces the whole log and the application's state.
        entries: to write. They replace whatever the disk has from the index of the first one on.
        messages: to send at once, each with its receiver.
        messages_after_sync: to send when all writes of this and earlier `Ready`s are synced: they vouch for them.
        committed: to apply, in this order. Those without data are the protocol's own.
        reads: reads that were asked for with `Node.read`.
        written: where the log ends with these entries, and how often it was cut; for `Node.advance`.
    """

    hard_state: HardState | None
    snapshot: Snapshot | None
    entries: tuple[Entry, ...]
    messages: tuple[tuple[str, Message], ...]
    messages_after_sync: tuple[tuple[str, Message], ...]
    committed: tuple[Entry, ...]
    reads: tuple[ReadIndex, ...]
    written: tuple[int, int]

    @property
    def must_sync(self) -> bool:
        """Whether there is anything to write."""
        return self.hard_state is not None or self.snapshot is not None or bool(self.entries)
