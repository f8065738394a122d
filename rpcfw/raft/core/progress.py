"""The leader's replication progress and flow control for one follower.

The leader first probes with one message at a time to find where the logs diverge. After a message is accepted, it
pipelines messages without waiting (section 10.2.1 of Ongaro's thesis). A follower that needs compacted entries
receives a snapshot.
"""

from collections import deque
from enum import Enum

from rpcfw.raft.core.log import Log
from rpcfw.raft.core.messages import AppendEntries, AppendReply, HeartbeatReply, InstallSnapshot
from rpcfw.raft.core.replica import Replica


class Flow(Enum):
    """How the leader replicates to a follower: one message at a time, pipelined, or by sending a snapshot."""

    PROBE = "probe"
    PIPELINE = "pipeline"
    SNAPSHOT = "snapshot"


class Progress:
    """Tracks how much of the Raft log one member has replicated.

    The leader keeps one instance per follower, and one for itself that never sends messages.

    Attributes:
        match: the last index that matches the leader's log and is synced.
        next: the index of the next entry to send.
        heard_at: the leader's tick count when the follower last replied.
        pause_ticks: how long the follower may be unresponsive, according to its latest heartbeat reply.
        round: the latest heartbeat round that the follower has acknowledged.
    """

    __slots__ = (
        "_in_flight",
        "_sent_in_round",
        "_snapshot_deadline",
        "flow",
        "heard_at",
        "match",
        "next",
        "pause_ticks",
        "round",
    )

    def __init__(self, next_index: int, now: int) -> None:
        self.match = 0
        self.next = next_index
        self.flow = Flow.PROBE
        self.heard_at = now
        self.pause_ticks = 0
        self.round = 0
        self._in_flight: deque[int] = deque()  # last index of each unacknowledged message
        self._sent_in_round = 0
        self._snapshot_deadline = 0

    # ------------------------------------------------------------------------------------------------- sending

    def send(self, peer: str, replica: Replica, now: int, current_round: int) -> None:
        """Send the follower the log entries it is missing, unless too many messages are still unacknowledged."""
        log = replica.log
        while self._may_send(log, replica.options.max_in_flight, now):
            self._sent_in_round = current_round
            previous = self.next - 1
            previous_term = log.term_at(previous)
            # The entries that the follower needs have been compacted.
            if previous_term is None:
                self.flow = Flow.SNAPSHOT
                self._in_flight.clear()
                self.next = log.snapshot.index + 1
                self._snapshot_deadline = now + replica.options.snapshot_ticks
                replica.send(peer, InstallSnapshot(replica.term, replica.id, log.snapshot))
                return
            entries = log.batch(self.next, replica.options.max_batch_bytes)
            message = AppendEntries(
                replica.term, replica.id, previous, previous_term, entries, replica.commit
            )
            replica.send(peer, message)
            self._in_flight.append(previous + len(entries))
            if self.flow is Flow.PROBE:
                return
            self.next += len(entries)

    def _may_send(self, log: Log, max_in_flight: int, now: int) -> bool:
        if self.flow is Flow.PIPELINE:
            return self.next <= log.last_index and len(self._in_flight) < max_in_flight
        if self.flow is Flow.SNAPSHOT:
            if now < self._snapshot_deadline:
                return False
            self.probe(self.match + 1)  # the snapshot was not acknowledged in time, so start again
        return not self._in_flight

    def probe(self, next_index: int) -> None:
        """Send one message at a time, starting at `next_index`, to find where the follower's log diverges."""
        self.flow = Flow.PROBE
        self.next = next_index
        self._in_flight.clear()

    # ------------------------------------------------------------------------------------------------- replies

    def confirmed(self, match: int, received: int) -> None:
        """Record a follower's acknowledgement of log entries.

        `received` is the last index that the follower has received, and `match` is the last index that it has synced to
        disk.
        """
        self.match = max(self.match, match)
        while self._in_flight and self._in_flight[0] <= self.match:
            self._in_flight.popleft()
        if self.flow is Flow.PIPELINE:
            self.next = max(self.next, match + 1)
        # The follower has everything before `next`, so the probe or snapshot has succeeded. Continue after the entries
        # that it has received or that are still on their way.
        elif received >= self.next - 1:
            self.flow = Flow.PIPELINE
            self.next = max(received, max(self._in_flight, default=0)) + 1

    def refused(self, reply: AppendReply, log: Log) -> None:
        """Handle a follower's rejection of log entries, by retrying from an earlier position in the log."""
        # Outdated rejections are ignored. These are replies to an earlier probe, or rejections of entries that the
        # follower has since acknowledged.
        if self.flow is Flow.PROBE:
            if reply.prev_index != self.next - 1:
                return
        elif self.flow is Flow.SNAPSHOT or reply.prev_index <= self.match:
            return
        index, _ = log.may_agree(reply.index, reply.index_term)
        self.match = min(self.match, index)  # decreases only if the follower lost acknowledged entries
        self.probe(index + 1)

    def replied(self, reply: HeartbeatReply) -> None:
        """Handle a follower's heartbeat reply, and arrange to resend any log entries that were lost in transit."""
        self.round = max(self.round, reply.round)
        self.pause_ticks = reply.pause_ticks
        self.confirmed(reply.match, reply.received)
        # This heartbeat was sent after the last entries, so any that have not arrived are presumed lost.
        if reply.round > self._sent_in_round:
            if self.flow is Flow.PROBE:
                self._in_flight.clear()
            elif self.flow is Flow.PIPELINE and reply.received < self.next - 1:
                self.probe(self.match + 1)
