"""What a leader knows of one follower, and how it sends it entries.

At first it does not know where the logs part: it probes, with one message at a time. Once a message was accepted it
sends one after the other without waiting (thesis, 10.2.1). A follower that needs entries that are gone gets a snapshot.
"""

from __future__ import annotations

from collections import deque
from enum import Enum

from rpcfw.raft.core.log import Log
from rpcfw.raft.core.messages import AppendEntries, AppendReply, HeartbeatReply, InstallSnapshot
from rpcfw.raft.core.replica import Replica


class Flow(Enum):
    """How a follower is being sent entries."""

    PROBE = "probe"
    PIPELINE = "pipeline"
    SNAPSHOT = "snapshot"


class Progress:
    """The state of one follower. The leader has one for itself too, which is never sent anything.

    Attributes:
        match: both logs are the same up to here, and the follower has synced it.
        next: the next entry to send.
        heard_at: the leader's tick when the follower was last heard.
        round: the latest round of heartbeats it has replied to.
    """

    __slots__ = ("_in_flight", "_resend_at", "_sent_in_round", "flow", "heard_at", "match", "next", "round")

    def __init__(self, next_index: int, now: int) -> None:
        self.match = 0
        self.next = next_index
        self.flow = Flow.PROBE
        self.heard_at = now
        self.round = 0
        self._in_flight: deque[int] = deque()  # the last entry of each message that was not confirmed
        self._sent_in_round = 0
        self._resend_at = 0

    # ------------------------------------------------------------------------------------------------- sending

    def send(self, peer: str, replica: Replica, now: int, current_round: int) -> None:
        """Send what the follower lacks, as far as it may be sent now."""
        log = replica.log
        while self._may_send(log, replica.options.max_in_flight, now):
            self._sent_in_round = current_round
            previous = self.next - 1
            previous_term = log.term_at(previous)
            if previous_term is None:
                self.flow = Flow.SNAPSHOT
                self._in_flight.clear()
                self.next = log.snapshot.index + 1
                self._resend_at = now + replica.options.snapshot_ticks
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
            if now < self._resend_at:
                return False
            self.probe(self.match + 1)
        return not self._in_flight

    def probe(self, next_index: int) -> None:
        """Find out where the logs part, from `next_index` on."""
        self.flow = Flow.PROBE
        self.next = next_index
        self._in_flight.clear()

    # ------------------------------------------------------------------------------------------------- replies

    def confirmed(self, match: int, received: int) -> None:
        """The follower has everything up to `received`, and has synced it up to `match`."""
        self.match = max(self.match, match)
        while self._in_flight and self._in_flight[0] <= self.match:
            self._in_flight.popleft()
        if self.flow is Flow.PIPELINE:
            self.next = max(self.next, match + 1)
        elif received >= self.next - 1:
            self.flow = Flow.PIPELINE
            self.next = max(received, *self._in_flight, 0) + 1

    def refused(self, reply: AppendReply, log: Log) -> None:
        """The follower lacks the entry before those it was sent: go back to where the logs may be the same.

        Only the answer to the last probe counts. In the pipeline, a refusal of what was confirmed since is an old one.
        """
        if self.flow is Flow.PROBE:
            if reply.prev_index != self.next - 1:
                return
        elif self.flow is Flow.SNAPSHOT or reply.prev_index <= self.match:
            return
        index, _ = log.may_agree(reply.index, reply.index_term)
        self.match = min(self.match, index)  # lower only if the follower has lost what it had confirmed
        self.probe(index + 1)

    def replied(self, reply: HeartbeatReply) -> None:
        """The follower has heard a heartbeat: what was sent before that one has arrived by now, or is lost."""
        self.round = max(self.round, reply.round)
        self.confirmed(reply.match, reply.received)
        if reply.round > self._sent_in_round:
            if self.flow is Flow.PROBE:
                self._in_flight.clear()
            elif self.flow is Flow.PIPELINE and reply.received < self.next - 1:
                self.probe(self.match + 1)
