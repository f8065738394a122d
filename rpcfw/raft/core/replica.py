"""The state shared by the Raft leader, candidate and follower roles: term, vote, log and outgoing messages.

The roles modify this state and make all decisions. See "State" in figure 2 of the Raft paper.
"""

import random

from rpcfw.raft.core.log import Log
from rpcfw.raft.core.messages import HardState, Message, Snapshot
from rpcfw.raft.core.options import Options
from rpcfw.raft.core.ready import ReadIndex, Stored


class Replica:
    """The term, vote, log and outgoing messages of a Raft node, kept across changes of role.

    Attributes:
        leader: the leader of the current term, if known.
        commit: the index of the last entry known to be committed.
        handed_out: the index of the last entry passed to the application.
        recovery: a random number while the node may have lost its data, otherwise 0. See the `recovery` module.
        pause_ticks: the pause that this node announces in heartbeats and their replies.
        messages: messages to send immediately.
        messages_after_sync: messages to send after all changes so far are on disk.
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
        # A node without data cannot distinguish its first start from the loss of its disk, so it starts in recovery.
        # The number is never 0, which means "not recovering", and fits in a signed 64-bit integer.
        self.recovery = rng.getrandbits(62) + 1 if is_blank else stored.hard_state.recovery
        self.pause_ticks = 0
        self.messages: list[tuple[str, Message]] = []
        self.messages_after_sync: list[tuple[str, Message]] = []
        self.reads: list[ReadIndex] = []
        self._restored: Snapshot | None = None
        self._written = self._synced = HardState(self.term, self.vote, self.recovery)

    @property
    def is_durable(self) -> bool:
        """Whether the current term, vote and recovery number are on disk."""
        return self._matches(self._synced)

    @property
    def is_recovering(self) -> bool:
        """Whether the node is recovering, or would be after a crash."""
        return bool(self.recovery or self._synced.recovery)

    def _matches(self, state: HardState) -> bool:
        return self.term == state.term and self.vote == state.vote and self.recovery == state.recovery

    def enter_term(self, term: int) -> None:
        """Advance to a new election term, and clear this node's vote and known leader."""
        self.term = term
        self.vote = None
        self.leader = None

    def send(self, to: str, message: Message, vouches_for: int = 0) -> None:
        """Queue a message for another node, to be sent once the state that it depends on has been synced to disk."""
        # That state is the current term, the vote, and the log entries up to index `vouches_for`.
        if vouches_for <= self.log.synced and self.is_durable:
            self.messages.append((to, message))
        else:
            self.messages_after_sync.append((to, message))

    def commit_to(self, index: int) -> None:
        """Advance the commit index to `index`."""
        self.commit = max(self.commit, min(index, self.log.last_index))

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the log with a snapshot received from the leader."""
        self.log.restore(snapshot)
        self.commit = self.handed_out = snapshot.index
        self._restored = snapshot

    def take_restored(self) -> Snapshot | None:
        """Return the snapshot received from the leader, so that it can be written to disk.

        Returns None if there is no snapshot or it has already been returned.
        """
        restored, self._restored = self._restored, None
        return restored

    def take_hard_state(self) -> HardState | None:
        """Return the term and vote to write to disk, or None if they have not changed since the last call."""
        if self._matches(self._written):
            return None
        self._written = HardState(self.term, self.vote, self.recovery)
        return self._written

    def mark_synced(self, state: HardState) -> None:
        """Record that the given term and vote have been synced to disk."""
        self._synced = state
