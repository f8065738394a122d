"""The input and output of a node: `Stored` is loaded from disk, and `Ready` lists the work for the driver."""

from dataclasses import dataclass, field

from rpcfw.raft.core.configuration import Configuration
from rpcfw.raft.core.messages import Entry, HardState, Message, Snapshot


@dataclass(frozen=True, slots=True)
class Stored:
    """The term, vote, snapshot metadata and log entries that a Raft node loads from disk at startup."""

    hard_state: HardState = field(default_factory=HardState)
    snapshot: Snapshot = field(default_factory=Snapshot)
    entries: tuple[Entry, ...] = ()

    @property
    def configurations(self) -> list[Configuration]:
        """The membership at the snapshot, followed by each later one."""
        later = (entry.configuration for entry in self.entries if entry.index > self.snapshot.index)
        return [self.snapshot.configuration, *filter(None, later)]

    @classmethod
    def first(cls, *voters: str) -> Stored:
        """Return the initial state for a voter of a new cluster. Pass the same voters on every node.

        A node that joins later starts with an empty `Stored()` and waits for the leader.
        """
        return cls(snapshot=Snapshot(configuration=Configuration(tuple(sorted(voters)))))


@dataclass(frozen=True, slots=True)
class ReadIndex:
    """The result of a read request. The read can be served once entry `index` is applied.

    If `index` is None, the node is no longer the leader and the read must be retried on the new leader.
    """

    ticket: int
    index: int | None


@dataclass(frozen=True, slots=True)
class Ready:
    """A batch of disk writes, messages and committed entries from a Raft node, for the caller to process.

    Writes must be performed in order, and several may share one sync (group commit).

    Attributes:
        hard_state: the hard state to write, if it changed.
        snapshot: a snapshot that replaces the whole log and the application state.
        entries: entries to write. They replace any stored entries from the first one's index onwards.
        messages: pairs of receiver and message to send immediately.
        messages_after_sync: messages to send after these writes and all earlier ones are synced.
        committed: entries to apply, in order. Entries without data are internal to the protocol.
        reads: the results of `Node.read` requests.
        written: the last index of the log, and its number of truncations so far. `Node.advance` uses the number to
            detect that the log was truncated while these writes were in progress.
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
        """Whether this `Ready` contains data that must be written and synced to disk."""
        return self.hard_state is not None or self.snapshot is not None or bool(self.entries)
