"""What members of a cluster ask each other: the messages of `core`, one method each, and the reply in the same call.

A reply comes when it may be sent: at once, or after the receiver's sync.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Protocol

import rpcfw
from rpcfw.raft.core import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    RequestVote,
    TimeoutNow,
    VoteReply,
)


@dataclass(frozen=True, slots=True)
class PeerReply:
    """At most one of the replies. A heartbeat of an earlier term is refused by an `AppendReply`; some get none.

    Attributes:
        vote: to `RequestVote`.
        append: to `AppendEntries` and `InstallSnapshot`.
        heartbeat: to `Heartbeat`.
        removed_at: the committed entry that removed the sender of a `RequestVote` from the cluster; 0 if none did.
    """

    vote: VoteReply | None = None
    append: AppendReply | None = None
    heartbeat: HeartbeatReply | None = None
    removed_at: int = 0


@rpcfw.service("raft.Peer")
class Peer(Protocol):
    """A member, as the others see it."""

    async def request_vote(self, message: RequestVote) -> PeerReply:
        """Ask for a vote."""
        ...

    async def append_entries(self, message: AppendEntries) -> PeerReply:
        """Replicate entries; answered when they are on the disk."""
        ...

    async def heartbeat(self, message: Heartbeat) -> PeerReply:
        """Show that the leader is there."""
        ...

    async def install_snapshot(self, message: InstallSnapshot, state: AsyncIterator[bytes]) -> PeerReply:
        """Replace the log and the application's state."""
        ...

    async def timeout_now(self, message: TimeoutNow) -> PeerReply:
        """Have the member begin an election."""
        ...

    async def members(self) -> list[str]:
        """The addresses of the cluster that the member belongs to, as far as it knows; none where it is new."""
        ...
