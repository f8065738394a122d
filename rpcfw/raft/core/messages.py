"""What nodes store and what they tell each other: plain values that any codec of typed dataclasses can send.

Names follow figure 2 of the Raft paper. Every message has the term and the name of its sender; its receiver is named
beside it in `Ready`. Heartbeats are messages of their own: their replies need not wait for a slow disk.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeAlias

from rpcfw.raft.core.configuration import Configuration


@dataclass(frozen=True, slots=True)
class Entry:
    """One entry of the log: a command, a new configuration, or with neither the no-op that begins a leader's term."""

    index: int
    term: int
    data: bytes | None = None
    configuration: Configuration | None = None


@dataclass(frozen=True, slots=True)
class HardState:
    """What a node must never forget: the latest term it has seen, and the candidate that it voted for in it.

    Attributes:
        recovery: not 0 in a node that may have forgotten something; see `recovery`.
    """

    term: int = 0
    vote: str | None = None
    recovery: int = 0


@dataclass(frozen=True, slots=True)
class Snapshot:
    """Where a snapshot stands in the log. The application's state itself is the driver's (section 7)."""

    index: int = 0
    term: int = 0
    configuration: Configuration = field(default_factory=Configuration)


@dataclass(frozen=True, slots=True)
class RequestVote:
    """A candidate asks for a vote (section 5.2).

    Attributes:
        pre_vote: only asks whether it would win; `term` is the one it would begin then (thesis, 9.6).
        transfer: the leader itself asked the sender to take over, so that the leader's being alive is no objection.
    """

    term: int
    sender: str
    last_index: int
    last_term: int
    pre_vote: bool = False
    transfer: bool = False


@dataclass(frozen=True, slots=True)
class VoteReply:
    """The answer. `term` is the voter's own, and of a granted pre-vote the one that was asked for.

    Attributes:
        recovery: the sender may have forgotten what it had promised; see `recovery`.
    """

    term: int
    sender: str
    granted: bool
    pre_vote: bool = False
    recovery: int = 0


@dataclass(frozen=True, slots=True)
class AppendEntries:
    """Entries that follow the one at `prev_index` (section 5.3); all up to `commit` are committed."""

    term: int
    sender: str
    prev_index: int
    prev_term: int
    entries: tuple[Entry, ...]
    commit: int


@dataclass(frozen=True, slots=True)
class AppendReply:
    """What became of entries, or of a snapshot.

    Attributes:
        accepted: False when the log has no such entry at `prev_index`.
        index: accepted: both logs are the same up to here, and synced. Otherwise they may be, at most up to here.
        index_term: of the follower's entry at `index`, when it refused.
        prev_index: what was asked for.
        recovery: as in `VoteReply`.
    """

    term: int
    sender: str
    accepted: bool
    index: int
    index_term: int = 0
    prev_index: int = 0
    recovery: int = 0


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """The leader is there.

    Its rounds are numbered, so that a reply says how late the follower still took it for the leader.

    Attributes:
        recovered: the receiver's recovery of this number is complete.
    """

    term: int
    sender: str
    commit: int
    round: int
    recovered: int = 0


@dataclass(frozen=True, slots=True)
class HeartbeatReply:
    """The follower is there.

    Attributes:
        match: in this term both logs are known to be the same up to here, and synced.
        received: the same, synced or not: what is missing here has been lost on the way.
        recovery: as in `VoteReply`.
    """

    term: int
    sender: str
    round: int
    match: int
    received: int
    recovery: int = 0


@dataclass(frozen=True, slots=True)
class InstallSnapshot:
    """The entries that a follower needs are gone: it gets a snapshot (section 7).

    The driver sends the application's state along with it, and the receiver's steps the message when all of that has
    arrived. The leader asks for it again after `Options.snapshot_ticks`: ignore that while it is being sent.
    """

    term: int
    sender: str
    snapshot: Snapshot


@dataclass(frozen=True, slots=True)
class TimeoutNow:
    """The leader asks the receiver to begin an election at once, to take over from it (thesis, 3.10)."""

    term: int
    sender: str


Message: TypeAlias = (
    RequestVote
    | VoteReply
    | AppendEntries
    | AppendReply
    | Heartbeat
    | HeartbeatReply
    | InstallSnapshot
    | TimeoutNow
)
