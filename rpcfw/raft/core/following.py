"""The follower role: append the leader's entries, report missing ones, and acknowledge those that are on disk.

See "AppendEntries RPC" in figure 2 of the Raft paper, and section 7 for snapshots.
"""

from rpcfw.raft.core.messages import (
    AppendEntries,
    AppendReply,
    Entry,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
)
from rpcfw.raft.core.options import LogDamaged
from rpcfw.raft.core.replica import Replica


class Following:
    """Handles messages from the current leader while this node is a follower."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._agreed = 0  # the log matches the leader's up to this index

    def take(self, message: AppendEntries | Heartbeat | InstallSnapshot) -> None:
        """Handle a message from the leader and send the reply."""
        if isinstance(message, Heartbeat):
            self._on_heartbeat(message)
        elif isinstance(message, AppendEntries):
            self._on_append(message)
        else:
            self._on_install_snapshot(message)

    def _on_append(self, message: AppendEntries) -> None:
        replica, log = self._replica, self._replica.log
        previous = message.prev_index
        if previous < log.start_index:  # these entries are already committed and compacted
            self._accept(message.sender, replica.commit)
        elif log.term_at(previous) != message.prev_term:
            index, term = log.may_agree(previous, message.prev_term)
            refusal = AppendReply(replica.term, replica.id, False, index, term, previous, replica.recovery)
            replica.send(message.sender, refusal)
        else:
            self._extend(message.entries)
            agreed = previous + len(message.entries)
            replica.commit_to(min(message.commit, agreed))
            self._accept(message.sender, agreed)

    def _extend(self, entries: tuple[Entry, ...]) -> None:
        replica, log = self._replica, self._replica.log
        position = log.first_new(entries)
        if position is None:
            return
        first = entries[position].index
        if first <= log.last_index:
            if first <= replica.commit:
                raise LogDamaged(
                    f"{replica.id} has committed entry {first}, but {replica.leader} sent a conflicting entry"
                )
            log.truncate(first)
        log.extend(entries[position:])

    def _accept(self, leader: str, index: int) -> None:
        self._agreed = max(self._agreed, index)
        replica = self._replica
        reply = AppendReply(replica.term, replica.id, accepted=True, index=index, recovery=replica.recovery)
        replica.send(leader, reply, vouches_for=index)

    def _on_heartbeat(self, message: Heartbeat) -> None:
        replica = self._replica
        # The leader ends this node's recovery from data loss by repeating its number. See the `recovery` module.
        if message.recovered == replica.recovery:
            replica.recovery = 0
        # Only commit entries that are known to match the leader's. If this node has lost its disk, the leader may
        # still believe that it has more.
        replica.commit_to(min(message.commit, self._agreed))
        received = max(self._agreed, replica.commit)
        match = min(received, replica.log.synced)
        reply = HeartbeatReply(
            replica.term, replica.id, message.round, match, received, replica.recovery, replica.pause_ticks
        )
        replica.send(message.sender, reply)

    def _on_install_snapshot(self, message: InstallSnapshot) -> None:
        replica, snapshot = self._replica, message.snapshot
        if snapshot.index > replica.commit:
            if replica.log.term_at(snapshot.index) == snapshot.term:
                replica.commit_to(snapshot.index)  # the log already has these entries (figure 13)
            else:
                replica.restore(snapshot)
        self._accept(message.sender, max(snapshot.index, replica.commit))
