"""One node of a Raft cluster, without I/O: time, messages and requests go in, `Ready`s come out.

The node changes roles here; what each role does is in `following`, `election` and `leadership`. The same input in the
same order, with the same seed, gives the same output. After Ongaro and Ousterhout, "In Search of an Understandable
Consensus Algorithm" (2014), and Ongaro's thesis "Consensus: Bridging Theory and Practice" (2014).
"""

from __future__ import annotations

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


class Role(Enum):
    """What a node is at the moment."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Node:
    """A node that talks to the world through its driver.

    The driver calls `tick` at a steady pace, `step` for each message that arrives, and after anything it did here
    `ready`. It does what the `Ready` says, and calls `advance` when the writes are synced, which is something as well.
    It need not wait for that: it may go on with ticks, messages and further `Ready`s.

    Args:
        node: this node's name, by which the others know it.
        stored: what its disk holds.
        rng: draws election timeouts; seeded differently on each node.
    """

    def __init__(self, node: str, stored: Stored, rng: random.Random, options: Options | None = None) -> None:
        self._replica = Replica(node, options or Options(), rng, stored)
        self._following: Following | None = None
        self._election: Election | None = None
        self._leadership: Leadership | None = None
        self._tickets = 0
        self._obstacle = ""
        # A node that was restarted may have promised a leader to elect no other, and no longer knows (see `answer`).
        self._silence = 0 if self._replica.term else self._replica.options.election_ticks
        self._reset_timer()

    # --------------------------------------------------------------------------------------------- to look at

    @property
    def id(self) -> str:
        """This node's name."""
        return self._replica.id

    @property
    def role(self) -> Role:
        """What it is at the moment."""
        if self._leadership is not None:
            return Role.LEADER
        if self._election is not None:
            return Role.PRE_CANDIDATE if self._election.pre_vote else Role.CANDIDATE
        return Role.FOLLOWER

    @property
    def term(self) -> int:
        """The latest term it has seen."""
        return self._replica.term

    @property
    def leader(self) -> str | None:
        """The leader of that term, if it knows one."""
        return self._replica.leader

    @property
    def commit(self) -> int:
        """The last entry that it knows to be committed."""
        return self._replica.commit

    @property
    def log(self) -> Log:
        """Its log, to read."""
        return self._replica.log

    @property
    def silence(self) -> int:
        """For how many ticks a follower has heard no leader."""
        return self._silence

    @property
    def successor(self) -> str | None:
        """The member that this leader is handing over to."""
        return None if self._leadership is None else self._leadership.successor

    @property
    def asked_successor(self) -> str | None:
        """The same, once that one was told to begin an election."""
        leadership = self._leadership
        return leadership.asked if leadership is not None and leadership.successor else None

    @property
    def takes_commands(self) -> bool:
        """Whether it is the leader, and will not refuse commands."""
        leadership = self._leadership
        return leadership is not None and leadership.successor is None and leadership.takes_commands

    @property
    def obstacle(self) -> str:
        """Why this node could not win its latest election, for people; empty where it may take a moment only."""
        return self._obstacle

    @property
    def matches(self) -> dict[str, int]:
        """A leader knows of each member up to which entry it has the same log on its disk; 0 while it is recovering."""
        leadership = self._leadership
        return (
            {} if leadership is None else {member: leadership.match(member) for member in leadership.progress}
        )

    # --------------------------------------------------------------------------------------------- to ask for

    def propose(self, data: bytes) -> Entry:
        """Have a command replicated. It took effect once an entry with this index and this term is handed out.

        If another entry has that index, the command never will.

        Raises:
            NotLeader: it says who is.
        """
        return self._lead().propose(data)

    def read(self) -> int:
        """Ask for the point from which on a linearizable read can be answered. It comes in `Ready.reads`.

        Returns:
            The read's ticket. Those that arrive together cost one round of heartbeats.

        Raises:
            NotLeader: it says who is.
        """
        leadership = self._lead()
        self._tickets += 1
        leadership.read(self._tickets)
        return self._tickets

    def change_members(self, voters: Iterable[str], learners: Iterable[str] = ()) -> Entry:
        """Change the cluster to these members, while it goes on (joint consensus).

        Let a new node be a learner first: as a voter that lacks the log it would hold up commands.

        Raises:
            NotLeader: it says who is.
            ChangeRefused: another change is under way, or it makes no sense.
        """
        return self._lead().change_members(voters, learners)

    def transfer(self, successor: str) -> None:
        """Let another voter lead. If it has not taken over after an election timeout, this node leads on.

        Raises:
            NotLeader: it says who is.
            ChangeRefused: it cannot lead.
        """
        self._lead().transfer(successor)

    def _lead(self) -> Leadership:
        if self._leadership is None:
            raise NotLeader(self.id, self.leader)
        return self._leadership

    def snapshot_at(self, index: int) -> Snapshot:
        """What a snapshot of the application's state after entry `index` has to say of itself."""
        if index > self._replica.handed_out:
            raise ValueError(f"entry {index} was not applied yet: the last one is {self._replica.handed_out}")
        return self._replica.log.snapshot_at(index)

    def compact(self, snapshot: Snapshot, keep: int = 1000) -> None:
        """Drop the entries that a snapshot replaces, once it is on disk.

        Args:
            keep: the latest of them stay, so that a follower that is a little behind needs no snapshot.
        """
        self._replica.log.compact(snapshot, keep)

    # ------------------------------------------------------------------------------------------- what happens

    def tick(self) -> None:
        """Let one tick pass."""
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
        """The next tick at which something happens by itself, counted from now: a driver may sleep until then.

        It has to let all ticks pass that are due before it does anything else with this node.
        """
        if self._leadership is not None:
            return self._leadership.ticks_to_heartbeat
        return max(1, self._timeout - self._elapsed)

    def skip(self, ticks: int) -> None:
        """Time has passed in which this node could neither hear nor say anything, as its process did not run.

        What was sent to it meanwhile has not been read yet. So a leader still believes those it was about to give up,
        and does not believe its lease; a follower does not begin an election with the next tick.
        """
        if self._leadership is not None:
            self._leadership.skip(ticks)
        else:
            self._elapsed -= 1

    def campaign(self) -> None:
        """Try to become the leader, as after an election timeout."""
        if self._leadership is None:
            self._campaign(transfer=False)

    def _campaign(self, transfer: bool) -> None:
        self._reset_timer()
        if self._election is not None:
            self._obstacle = self._election.obstacle
        if self._replica.log.may_lead(self.id, self.commit):
            self._replica.leader = None
            self._election = Election(self._replica, pre_vote=not transfer, transfer=transfer)
            self._conclude()

    def _conclude(self) -> None:
        """Go on if the election is decided."""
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
        """Be a follower of this term."""
        if term > self.term:
            self._replica.enter_term(term)
        self._replica.leader = leader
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
        """Take a message. Late, repeated and reordered ones do no harm."""
        _STEPS[type(message)](self, message)

    def _on_request_vote(self, request: RequestVote) -> None:
        ticks = self._replica.options.election_ticks
        hears_leader = (self._leadership is not None or self._silence < ticks) and not request.transfer
        if request.sender == self.leader and request.term > self.term:
            hears_leader = False  # what is heard of it is old: it leads no more, or would not ask
        if not request.pre_vote:
            if hears_leader and request.term >= self.term:
                return
            if request.term > self.term:
                self._follow(request.term, None)
        if answer(self._replica, request, hears_leader):
            self._reset_timer()

    def _on_vote_reply(self, reply: VoteReply) -> None:
        election = self._election
        if reply.term > self.term and not (reply.pre_vote and reply.granted):
            self._follow(reply.term, None)
        elif election is not None and reply.pre_vote == election.pre_vote:
            asked_for = self.term + 1 if reply.pre_vote and reply.granted else self.term
            if reply.term == asked_for:
                election.count(reply.sender, reply.granted, reply.recovery)
                self._conclude()

    def _hear(self, message: AppendEntries | Heartbeat | InstallSnapshot) -> Following | None:
        """Note a sign of life of a leader; None, and a reply that says so, when its term is over."""
        if message.term < self.term:
            self._replica.send(message.sender, AppendReply(self.term, self.id, accepted=False, index=0))
            return None
        if self._following is None or message.term > self.term or self.leader != message.sender:
            if message.term == self.term and self.leader is not None:
                raise LogDamaged(f"{self.leader} and {message.sender} both lead term {self.term}")
            self._follow(message.term, message.sender)
        self._silence = self._elapsed = 0
        return self._following

    def _on_leader(self, message: AppendEntries | Heartbeat | InstallSnapshot) -> None:
        following = self._hear(message)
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

    # ---------------------------------------------------------------------------------------------- what to do

    def ready(self) -> Ready | None:
        """All that is to be done now, each thing once; None when there is nothing."""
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
        """Everything that this and all earlier `Ready`s had to write is synced."""
        if ready.hard_state is not None:
            self._replica.mark_synced(ready.hard_state)
        self._replica.log.mark_synced(*ready.written)
        if self._leadership is not None:
            self._leadership.advance_commit()
            self._leave_if_removed()
        elif self._election is not None and not self._election.pre_vote and self._replica.is_durable:
            self._election.count(self.id, granted=True, recovery=self._replica.recovery)
            self._conclude()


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
