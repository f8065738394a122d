"""What every node has, whatever its role: its term and vote, its log, how much of it is committed, what is to be sent.

The roles change it; nothing is decided here. See "state" in figure 2 of the Raft paper.
"""

from __future__ import annotations

import random

from rpcfw.raft.core.log import Log
from rpcfw.raft.core.messages import HardState, Message, Snapshot
from rpcfw.raft.core.options import Options
from rpcfw.raft.core.ready import ReadIndex, Stored


class Replica:
    """The state that a node's roles share.

    Attributes:
        leader: of this term, once it is known.
        commit: the last entry that is known to be committed.
        handed_out: the last entry that the application was given.
        recovery: not 0 while it may have forgotten what it had promised, and then a number that no other disk had;
            see `recovery`.
        messages: to be sent at once.
        messages_after_sync: to be sent when what has changed until now is on disk.
    """

    def __init__(self, node: str, options: Options, rng: random.Random, stored: Stored) -> None:
        self.id = node
        self.options = options
        self.rng = rng
        self.term, self.vote = stored.hard_state.term, stored.hard_state.vote
        self.leader: str | None = None
        self.log = Log(stored.snapshot, stored.entries)
        self.commit = self.handed_out = stored.snapshot.index
        is_blank = not (self.term or self.log.last_index)
        self.recovery = rng.getrandbits(62) + 1 if is_blank else stored.hard_state.recovery
        self.messages: list[tuple[str, Message]] = []
        self.messages_after_sync: list[tuple[str, Message]] = []
        self.reads: list[ReadIndex] = []
        self._restored: Snapshot | None = None
        self._written = self._synced = HardState(self.term, self.vote, self.recovery)

    @property
    def is_durable(self) -> bool:
        """Whether term and vote are on disk as they are."""
        return self._is(self._synced)

    def _is(self, state: HardState) -> bool:
        return self.term == state.term and self.vote == state.vote and self.recovery == state.recovery

    def enter_term(self, term: int) -> None:
        """Begin a later term, in which this node has not voted."""
        self.term, self.vote, self.leader = term, None, None

    def send(self, to: str, message: Message, vouches_for: int = 0) -> None:
        """Send a message, not before the hard state is on disk, and the log up to the entry that it vouches for."""
        if vouches_for <= self.log.synced and self.is_durable:
            self.messages.append((to, message))
        else:
            self.messages_after_sync.append((to, message))

    def commit_to(self, index: int) -> None:
        """Learn that entries up to `index` are committed."""
        self.commit = max(self.commit, min(index, self.log.last_index))

    def restore(self, snapshot: Snapshot) -> None:
        """Go on from a snapshot of the leader; what was there before is gone."""
        self.log.restore(snapshot)
        self.commit = self.handed_out = snapshot.index
        self._restored = snapshot

    def take_restored(self) -> Snapshot | None:
        """The snapshot that this node goes on from, if nobody was asked to write it."""
        restored, self._restored = self._restored, None
        return restored

    def take_hard_state(self) -> HardState | None:
        """The hard state, if it has changed since somebody was asked to write it."""
        if self._is(self._written):
            return None
        self._written = HardState(self.term, self.vote, self.recovery)
        return self._written

    def mark_synced(self, state: HardState) -> None:
        """This hard state is on disk."""
        self._synced = state
