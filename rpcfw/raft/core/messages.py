"""Raft messages and persistent state, as dataclasses that any typed codec can serialize.

Names follow figure 2 of the Raft paper. Every message carries its sender's term and name, and `Ready` pairs each
message with its receiver. Heartbeats are separate messages so that their replies do not wait for a slow disk.
"""

from dataclasses import dataclass, field

from rpcfw.raft.core.configuration import Configuration


@dataclass(frozen=True, slots=True)
class Entry:
    """A log entry: a command, a configuration or a no-op. A leader's first entry repeats the configuration."""

    index: int
    term: int
    data: bytes | None = None
    configuration: Configuration | None = None


@dataclass(frozen=True, slots=True)
class HardState:
    """The persistent state of a node: the latest term it has seen and its vote in that term.

    Attributes:
        recovery: nonzero if the node may have lost its stored data; see the `recovery` module.
    """

    term: int = 0
    vote: str | None = None
    recovery: int = 0


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The metadata of a snapshot, such as the index of the last log entry that it covers.

    The application state is stored separately.
    """

    index: int = 0
    term: int = 0
    configuration: Configuration = field(default_factory=Configuration)


@dataclass(frozen=True, slots=True)
class RequestVote:
    """A candidate's request for a vote (section 5.2 of the Raft paper).

    Attributes:
        pre_vote: whether the sender is only checking if it could win an election for `term`, without starting one
            (section 9.6 of Ongaro's thesis).
        transfer: whether the leader asked the sender to take over. If so, voters must not reject the request just
            because they still have a leader.
    """

    term: int
    sender: str
    last_index: int
    last_term: int
    pre_vote: bool = False
    transfer: bool = False


@dataclass(frozen=True, slots=True)
class VoteReply:
    """The reply to a `RequestVote` message.

    Attributes:
        recovery: nonzero if the sender may have lost its stored data; see the `recovery` module.
    """

    # `term` is the voter's term, or the requested term for a granted pre-vote.

    term: int
    sender: str
    granted: bool
    pre_vote: bool = False
    recovery: int = 0


@dataclass(frozen=True, slots=True)
class AppendEntries:
    """The leader's request to append log entries after `prev_index` (section 5.3 of the Raft paper).

    `commit` is the leader's commit index.
    """

    term: int
    sender: str
    prev_index: int
    prev_term: int
    entries: tuple[Entry, ...]
    commit: int


@dataclass(frozen=True, slots=True)
class AppendReply:
    """The reply to `AppendEntries` or `InstallSnapshot`.

    Attributes:
        accepted: False if the log has no matching entry at `prev_index`.
        index: if accepted, the last index that matches and is synced. Otherwise, the last index that could match.
        index_term: the term of the follower's entry at `index`, if rejected.
        prev_index: the `prev_index` of the rejected request.
        recovery: nonzero if the sender may have lost its stored data.
    """

    term: int
    sender: str
    accepted: bool
    index: int
    index_term: int = 0
    prev_index: int = 0
    recovery: int = 0


@dataclass(frozen=True, slots=True)
class StateReport:
    """A summary of a state machine, which drivers attach to heartbeats to detect divergence. Nodes ignore it.

    Attributes:
        after: `raised` is complete for the entries after this index.
        applied: the index of the last applied entry.
        raised: the indexes of the entries whose command raised an exception.
        checksum_at: the index of the entry after which members compute a checksum of their state.
        checksum: the sender's checksum at `checksum_at`, if it has one.
        outvoted_at: the index of an entry whose outcome on the receiver differs from that on a majority, or 0.
    """

    after: int
    applied: int
    raised: tuple[int, ...] = ()
    checksum_at: int = 0
    checksum: int | None = None
    outvoted_at: int = 0

    def covers(self, index: int) -> bool:
        """Return whether the report includes the outcome of an entry."""
        return self.after < index <= self.applied


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A periodic message from the leader.

    Each heartbeat has a sequence number (`round`) that the reply repeats. The leader uses this number to determine how
    recently the follower acknowledged its leadership.

    Attributes:
        recovered: the number that identifies the follower's recovery from data loss, sent when it is complete.
        pause_ticks: how long the sender may be unresponsive. See `Node.expect_pause`.
        report: a summary of the sender's state machine.
    """

    # A follower that may have lost its data sends a nonzero `recovery` number in its replies. The leader returns the
    # same number in `recovered` once the recovery is complete, and sends 0 until then.
    term: int
    sender: str
    commit: int
    round: int
    recovered: int = 0
    pause_ticks: int = 0
    report: StateReport | None = None


@dataclass(frozen=True, slots=True)
class HeartbeatReply:
    """The reply to `Heartbeat`.

    Attributes:
        match: the last synced index that is known to match the leader's log in this term.
        received: the last matching index, synced or not. The leader uses it to detect lost messages.
        recovery: nonzero if the sender may have lost its stored data.
        pause_ticks: how long the sender may be unresponsive. See `Node.expect_pause`.
        report: a summary of the sender's state machine.
    """

    term: int
    sender: str
    round: int
    match: int
    received: int
    recovery: int = 0
    pause_ticks: int = 0
    report: StateReport | None = None


@dataclass(frozen=True, slots=True)
class InstallSnapshot:
    """A message that sends a snapshot to a follower that is too far behind to catch up from the log."""

    # See section 7 of the Raft paper.
    # The sender's driver streams the application state with the message. The receiver's driver passes the message to
    # its node after the whole state has arrived. The leader resends the message after `Options.snapshot_ticks`; the
    # driver should ignore the duplicate while a transfer is in progress.

    term: int
    sender: str
    snapshot: Snapshot


@dataclass(frozen=True, slots=True)
class TimeoutNow:
    """A request to start an election immediately, used for leadership transfer (section 3.10 of Ongaro's thesis)."""

    term: int
    sender: str


Message = (
    RequestVote
    | VoteReply
    | AppendEntries
    | AppendReply
    | Heartbeat
    | HeartbeatReply
    | InstallSnapshot
    | TimeoutNow
)
