"""A sans-I/O Raft node. It takes clock ticks, messages and requests as input, and outputs the I/O to perform.

This module handles role changes; the roles are in `following`, `election` and `leadership`. The node is deterministic
for a given seed and input order. Based on Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm"
(2014), and Ongaro's thesis "Consensus: Bridging Theory and Practice" (2014).
"""

import random
from collections.abc import Callable, Iterable
from enum import Enum
from typing import Any

from rpcfw.raft.core.election import Election, answer
from rpcfw.raft.core.following import Following
from rpcfw.raft.core.leadership import Leadership
from rpcfw.raft.core.log import Log
from rpcfw.raft.core.messages import (
    AppendEntries,
    AppendReply,
    Entry,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    RequestVote,
    Snapshot,
    TimeoutNow,
    VoteReply,
)
from rpcfw.raft.core.options import LogDamaged, NotLeader, Options
from rpcfw.raft.core.ready import Ready, Stored
from rpcfw.raft.core.replica import Replica

_MAX_PAUSE_TICKS = 1000


class Role(Enum):
    """The current role of a node."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Node:
    """The Raft algorithm for one cluster member. The calling code, known as the driver, performs all I/O.

    The driver calls `tick` at a fixed interval, `step` for each incoming message, and `ready` after any other call. It
    performs the work in the `Ready`, calls `advance` once the writes are synced, and then calls `ready` again. It may
    continue to process ticks, messages and further `Ready` objects during a sync.

    Args:
        node: the name of this node in the cluster.
        stored: the state loaded from disk.
        rng: the source of random election timeouts. Seed it differently on each node.
    """

    def __init__(self, node: str, stored: Stored, rng: random.Random, options: Options | None = None) -> None:
        self._replica = Replica(node, options or Options(), rng, stored)
        self._following: Following | None = None
        self._election: Election | None = None
        self._leadership: Leadership | None = None
        self._tickets = 0
        self._obstacle = ""
        self._leader_pause = 0
        # A restarted node may have just acknowledged a heartbeat, on which the leader's read lease depends. It must
        # not vote for `election_ticks`, so it starts as if it had just heard the leader. A new node can vote at once.
        self._silence = 0 if self._replica.term else self._replica.options.election_ticks
        self._reset_timer()

    # --------------------------------------------------------------------------------------------- properties

    @property
    def id(self) -> str:
        """This node's name."""
        return self._replica.id

    @property
    def role(self) -> Role:
        """The current role."""
        if self._leadership is not None:
            return Role.LEADER
        if self._election is not None:
            return Role.PRE_CANDIDATE if self._election.pre_vote else Role.CANDIDATE
        return Role.FOLLOWER

    @property
    def term(self) -> int:
        """The highest Raft election term that this node has seen."""
        return self._replica.term

    @property
    def leader(self) -> str | None:
        """The leader of the current term, if known."""
        return self._replica.leader

    @property
    def commit(self) -> int:
        """The index of the last entry known to be committed."""
        return self._replica.commit

    @property
    def log(self) -> Log:
        """The node's log. Do not modify it."""
        return self._replica.log

    @property
    def is_recovering(self) -> bool:
        """Whether this node may have lost its stored data, and so does not count towards a majority yet."""
        return self._replica.is_recovering

    @property
    def silence(self) -> int:
        """The number of clock ticks since this follower last received a message from a leader."""
        return self._silence

    @property
    def successor(self) -> str | None:
        """The member that this leader is transferring leadership to, or None if there is no transfer."""
        return None if self._leadership is None else self._leadership.successor

    @property
    def asked_successor(self) -> str | None:
        """The member that this leader has asked to take over by sending `TimeoutNow`, or None."""
        leadership = self._leadership
        return leadership.asked if leadership is not None and leadership.successor else None

    @property
    def takes_commands(self) -> bool:
        """Whether this node is the leader and accepts commands."""
        leadership = self._leadership
        return leadership is not None and leadership.successor is None and leadership.takes_commands

    @property
    def obstacle(self) -> str:
        """The reason why this node could not win the last election, or an empty string if the problem was temporary."""
        return self._obstacle

    @property
    def matches(self) -> dict[str, int]:
        """The last log index that each member has stored. Empty unless this node is the leader.

        The index is 0 for a member that may have lost its data.
        """
        leadership = self._leadership
        return (
            {} if leadership is None else {member: leadership.match(member) for member in leadership.progress}
        )

    # --------------------------------------------------------------------------------------------- requests

    def propose(self, data: bytes) -> Entry:
        """Append a command to the log and return its entry.

        The command takes effect when an entry with the same index and term appears in `Ready.committed`. If a different
        entry is committed at that index, the command is lost.

        Raises:
            NotLeader: if this node is not the leader.
        """
        return self._require_leadership().propose(data)

    def read(self) -> int:
        """Request a linearizable read. The result appears in `Ready.reads`.

        Concurrent reads share one heartbeat round.

        Returns:
            A ticket that identifies the read.

        Raises:
            NotLeader: if this node is not the leader.
        """
        leadership = self._require_leadership()
        self._tickets += 1
        leadership.read(self._tickets)
        return self._tickets

    def change_members(self, voters: Iterable[str], learners: Iterable[str] = ()) -> Entry:
        """Change the membership of the running cluster using joint consensus.

        Add a new node as a learner first, because a voter without the log would delay commits.

        Raises:
            NotLeader: if this node is not the leader.
            ChangeRefused: if the change is invalid or another one is in progress.
        """
        return self._require_leadership().change_members(voters, learners)

    def transfer(self, successor: str) -> None:
        """Transfer leadership to another voter. The transfer is abandoned after an election timeout.

        Raises:
            NotLeader: if this node is not the leader.
            ChangeRefused: if the successor is not another voter.
        """
        self._require_leadership().transfer(successor)

    def _require_leadership(self) -> Leadership:
        if self._leadership is None:
            raise NotLeader(self.id, self.leader)
        return self._leadership

    def snapshot_at(self, index: int) -> Snapshot:
        """Return the metadata for a snapshot of the application state after entry `index`."""
        if index > self._replica.handed_out:
            raise ValueError(
                f"entry {index} has not been applied yet: the last applied entry is {self._replica.handed_out}"
            )
        return self._replica.log.snapshot_at(index)

    def compact(self, snapshot: Snapshot, keep: int = 1000) -> None:
        """Discard the entries covered by a snapshot. Call this after the snapshot is on disk.

        Args:
            keep: the number of entries to keep before the snapshot, for followers that lag behind.
        """
        self._replica.log.compact(snapshot, keep)

    # ------------------------------------------------------------------------------------------- time

    def tick(self) -> None:
        """Advance the clock by one tick."""
        if self._leadership is not None:
            if not self._leadership.tick():
                self._follow(self.term, None)
            return
        self._silence += 1
        self._elapsed += 1
        if self._elapsed >= self._timeout:
            self.campaign()

    @property
    def quiet_ticks(self) -> int:
        """The number of clock ticks until this node's next timeout.

        The caller may sleep until then, but must report all elapsed ticks before calling any other method.
        """
        if self._leadership is not None:
            return self._leadership.ticks_to_heartbeat
        return max(1, self._timeout - self._elapsed)

    def skip(self, ticks: int) -> None:
        """Account for the ticks that were missed while the process was suspended."""
        # Messages sent during the pause are still unread. A leader therefore does not treat its followers as
        # unresponsive, although the pause still shortens its lease.
        if self._leadership is not None:
            self._leadership.skip(ticks)
        else:
            # A follower ignores the missed ticks, because a heartbeat may be waiting. Its timer also goes back by one
            # tick, so that the next tick cannot start an election.
            self._elapsed -= 1

    def expect_pause(self, ticks: int) -> None:
        """Ask the other nodes to tolerate `ticks` of additional silence from this node. Pass 0 after the pause.

        The request travels with the next heartbeat or heartbeat reply. It only delays elections, and does not extend a
        read lease.
        """
        self._replica.pause_ticks = ticks

    def campaign(self) -> None:
        """Start an election, as if the election timeout had expired."""
        if self._leadership is None:
            self._campaign(transfer=False)

    def _campaign(self, transfer: bool) -> None:
        self._reset_timer()
        self._obstacle = self._election.obstacle if self._election is not None else ""
        if self._replica.log.may_lead(self.id, self.commit):
            self._replica.leader = None
            self._election = Election(self._replica, pre_vote=not transfer, transfer=transfer)
            self._conclude_election()

    def _conclude_election(self) -> None:
        """Change this node's role if the election has been won or lost."""
        election = self._election
        if election is None:
            return
        if election.won and election.pre_vote:
            self._election = Election(self._replica, pre_vote=False)
        elif election.won:
            self._election = None
            self._replica.leader = self.id
            self._leadership = Leadership(self._replica, election.recovering)
        elif election.lost:
            self._election = None

    def _follow(self, term: int, leader: str | None) -> None:
        """Become a follower in the given term."""
        if term > self.term:
            self._replica.enter_term(term)
        self._replica.leader = leader
        self._leader_pause = 0
        self._following = None if leader is None else Following(self._replica)
        self._election = None
        if self._leadership is not None:
            self._leadership.end()
            self._leadership = None
            self._reset_timer()

    def _reset_timer(self) -> None:
        ticks = self._replica.options.election_ticks
        self._elapsed = 0
        self._timeout = self._replica.rng.randrange(ticks, 2 * ticks)

    # ------------------------------------------------------------------------------------------------ messages

    def step(self, message: Message) -> None:
        """Process a Raft message from another node. Messages may be delayed, duplicated or reordered."""
        _STEPS[type(message)](self, message)

    def learn_commit(self, term: int, index: int) -> None:
        """Advance a follower's commit index to an entry that another node, in the given term, knows to be committed.

        The leader of a replicated service holds a reply until a majority has applied the command
        (`services.agreement`). This method lets a follower apply it without waiting for the next heartbeat.
        """
        if self._following is not None and term == self.term == self.log.term_at(index):
            self._replica.commit_to(index)

    def _on_request_vote(self, request: RequestVote) -> None:
        ticks = self._replica.options.election_ticks
        hears_leader = (self._leadership is not None or self._silence < ticks) and not request.transfer
        if request.sender == self.leader and request.term > self.term:
            hears_leader = False  # the leader itself is campaigning, so it has stepped down
        if not request.pre_vote:
            if hears_leader and request.term >= self.term:
                # Do not even adopt the term, or a disconnected or removed node could depose a healthy leader.
                return
            if request.term > self.term:
                self._follow(request.term, None)
        if answer(self._replica, request, hears_leader):
            self._reset_timer()

    def _on_vote_reply(self, reply: VoteReply) -> None:
        election = self._election
        # A granted pre-vote carries the term that this node proposed, so it does not indicate a newer leader.
        if reply.term > self.term and not (reply.pre_vote and reply.granted):
            self._follow(reply.term, None)
        elif election is not None and reply.pre_vote == election.pre_vote:
            asked_for = self.term + 1 if reply.pre_vote and reply.granted else self.term
            if reply.term == asked_for:
                election.count(reply.sender, reply.granted, reply.recovery)
                self._conclude_election()

    def _accept_leader(self, message: AppendEntries | Heartbeat | InstallSnapshot) -> Following | None:
        """Record a message from a leader. If the message has an outdated term, reject it and return None."""
        if message.term < self.term:
            # Only the term of this reply matters: it makes the outdated leader step down.
            self._replica.send(message.sender, AppendReply(self.term, self.id, accepted=False, index=0))
            return None
        if self._following is None or message.term > self.term or self.leader != message.sender:
            if message.term == self.term and self.leader is not None:
                raise LogDamaged(
                    f"{self.leader} and {message.sender} both claim to be the leader of term {self.term}"
                )
            self._follow(message.term, message.sender)
        if type(message) is Heartbeat:
            self._leader_pause = min(message.pause_ticks, _MAX_PAUSE_TICKS)
        # A negative start postpones the election timeout by the pause that the leader has announced.
        self._silence, self._elapsed = 0, -self._leader_pause
        return self._following

    def _on_leader(self, message: AppendEntries | Heartbeat | InstallSnapshot) -> None:
        following = self._accept_leader(message)
        if following is not None:
            following.take(message)

    def _on_append_reply(self, reply: AppendReply) -> None:
        if reply.term > self.term:
            self._follow(reply.term, None)
        elif reply.term == self.term and self._leadership is not None:
            self._leadership.on_append_reply(reply)
            self._leave_if_removed()

    def _on_heartbeat_reply(self, reply: HeartbeatReply) -> None:
        if reply.term > self.term:
            self._follow(reply.term, None)
        elif reply.term == self.term and self._leadership is not None:
            self._leadership.on_heartbeat_reply(reply)
            self._leave_if_removed()

    def _on_timeout_now(self, message: TimeoutNow) -> None:
        if message.term == self.term and self._leadership is None:
            self._campaign(transfer=True)

    def _leave_if_removed(self) -> None:
        if self._leadership is not None and self._leadership.is_over:
            self._leadership.resign()
            self._follow(self.term, None)

    # ---------------------------------------------------------------------------------------------- pending work

    def ready(self) -> Ready | None:
        """Return the pending disk writes, outgoing messages and committed entries, or None if there are none.

        Each item is returned only once.
        """
        replica, log = self._replica, self._replica.log
        if self._leadership is not None:
            self._leadership.flush()
        hard_state = replica.take_hard_state()
        entries = log.take_unwritten()
        last = min(replica.commit, log.synced)
        committed: tuple[Entry, ...] = ()
        if last > replica.handed_out:
            committed = log.between(replica.handed_out + 1, last)
            replica.handed_out = last
        # A received snapshot needs no check here, because it always comes with a reply to the leader.
        if not (
            replica.messages
            or entries
            or committed
            or replica.messages_after_sync
            or hard_state
            or replica.reads
        ):
            return None
        ready = Ready(
            hard_state,
            replica.take_restored(),
            entries,
            tuple(replica.messages),
            tuple(replica.messages_after_sync),
            committed,
            tuple(replica.reads),
            (log.last_index, log.truncations),
        )
        replica.messages.clear()
        replica.messages_after_sync.clear()
        replica.reads.clear()
        return ready

    def advance(self, ready: Ready) -> None:
        """Notify the node that the writes in `ready`, and all earlier writes, have been synced to disk."""
        if ready.hard_state is not None:
            self._replica.mark_synced(ready.hard_state)
        self._replica.log.mark_synced(*ready.written)
        if self._leadership is not None:
            self._leadership.advance_commit()
            self._leave_if_removed()
        elif self._election is not None and not self._election.pre_vote and self._replica.is_durable:
            self._election.count(self.id, granted=True, recovery=self._replica.recovery)
            self._conclude_election()


_STEPS: dict[type, Callable[[Node, Any], None]] = {
    RequestVote: Node._on_request_vote,
    VoteReply: Node._on_vote_reply,
    AppendEntries: Node._on_leader,
    AppendReply: Node._on_append_reply,
    Heartbeat: Node._on_leader,
    HeartbeatReply: Node._on_heartbeat_reply,
    InstallSnapshot: Node._on_leader,
    TimeoutNow: Node._on_timeout_now,
}
