"""Faults and operator actions in a simulated cluster."""

from __future__ import annotations

from examples.consensus.replay.disk import Disk
from rpcfw.raft.core import ChangeRefused, Stored
from tests.sim.raft.cluster import Cluster, Member
from tests.sim.raft.lost_disks import Disks, may_be_lost, may_vote

CLOCK_RATIO = 1.1
"""The fastest clock is at most so many times as fast as the slowest."""


class Faults:
    """Something happens again and again, until `end`."""

    def __init__(self, cluster: Cluster, pause_s: float) -> None:
        self._cluster = cluster
        self._pause_s = pause_s
        self._is_over = False
        for member in cluster.members.values():
            self._set_clock(member, cluster.rng.random())
        self._choices = [
            self._crash,
            self._crash,
            self._crash_some,
            self._crash_all,
            self._crash_all,
            self._partition,
            self._partition,
            self._cut_one_way,
            self._isolate_leader,
            self._isolate_leader,
            self._replace_leader_unseen,
            self._replace_leader_unseen,
            self.heal,
            self.heal,
            self._worsen_network,
            self._slow_disks,
            self._transfer,
            self._transfer,
            self._change_members,
            self._change_members,
            self._replace_disk,
        ]
        cluster.after(pause_s, self._next)

    def _next(self) -> None:
        if not self._is_over:
            rng = self._cluster.rng
            choice = rng.choice(self._choices)
            self._cluster.note(choice.__name__.strip("_").replace("_", " "))
            choice()
            self._cluster.after(self._pause_s * 2 * rng.random(), self._next)

    def end(self) -> None:
        """Stop injecting faults and repair the existing ones."""
        self._is_over = True
        self._cluster.note("nothing goes wrong any more")
        self.heal()
        cluster = self._cluster
        cluster.loss = cluster.repeats = 0.0
        cluster.delay_s, cluster.slow_disk = 0.001, 1.0
        for member in cluster.members.values():
            self._restart(member)

    def _some(self) -> list[str]:
        names = list(self._cluster.members)
        return self._cluster.rng.sample(names, self._cluster.rng.randint(1, len(names) - 1))

    def _crash(self) -> None:
        self._crash_one(self._cluster.members[self._cluster.rng.choice(list(self._cluster.members))])

    def _crash_some(self) -> None:
        for name in self._some():
            self._crash_one(self._cluster.members[name])

    def _crash_all(self) -> None:
        """Simulate a power failure on all members."""
        for member in self._cluster.members.values():
            self._crash_one(member)

    def _crash_one(self, member: Member) -> None:
        if member.is_up:
            member.crash()
            self._cluster.after(self._pause_s * 3 * self._cluster.rng.random(), self._restart, member)

    def _restart(self, member: Member) -> None:
        if not member.is_up:
            member.start()

    def _partition(self) -> None:
        some = set(self._some())
        others = set(self._cluster.members) - some
        self._cluster.blocked |= {(a, b) for a in some for b in others} | {
            (b, a) for a in some for b in others
        }

    def _cut_one_way(self) -> None:
        some = set(self._some())
        self._cluster.blocked |= {(a, b) for a in some for b in set(self._cluster.members) - some}

    def _isolate_leader(self) -> None:
        for leader in self._cluster.leaders():
            others = set(self._cluster.members) - {leader.name}
            directions = self._cluster.rng.choice((1, 2, 3))
            if directions & 1:
                self._cluster.blocked |= {(leader.name, other) for other in others}
            if directions & 2:
                self._cluster.blocked |= {(other, leader.name) for other in others}

    def _replace_leader_unseen(self) -> None:
        """Isolate the leader and slow its clock, while the others elect a new one with fast clocks."""
        cluster, rng = self._cluster, self._cluster.rng
        for leader in cluster.leaders():
            for member in cluster.members.values():
                self._set_clock(member, 0.0 if member is leader else 1.0)
            if rng.random() < 0.5:
                self._ask(leader, "transfer", rng.choice(list(cluster.members)))
            others = set(cluster.members) - {leader.name}
            cluster.blocked |= {(other, leader.name) for other in others}
            cluster.after(cluster.delay_s * 2, self._cut_off, leader.name, others)
            cluster.after(0.3, self.heal)

    def _cut_off(self, name: str, others: set[str]) -> None:
        self._cluster.blocked |= {(name, other) for other in others}

    @staticmethod
    def _set_clock(member: Member, speed: float) -> None:
        member.rate = CLOCK_RATIO ** (speed - 0.5)

    def heal(self) -> None:
        """Let all messages pass."""
        self._cluster.blocked.clear()

    def _worsen_network(self) -> None:
        cluster, rng = self._cluster, self._cluster.rng
        cluster.loss = rng.choice((0.0, 0.05, 0.3))
        cluster.repeats = rng.choice((0.0, 0.1, 0.5))
        cluster.delay_s = rng.choice((0.0005, 0.001, 0.01, 0.05))

    def _slow_disks(self) -> None:
        self._cluster.slow_disk = self._cluster.rng.choice((0.1, 1.0, 20.0, 100.0))

    def _transfer(self) -> None:
        for leader in self._cluster.leaders():
            self._ask(leader, "transfer", self._cluster.rng.choice(list(self._cluster.members)))

    def _change_members(self) -> None:
        """Choose new voters among the members. A non-member becomes a learner first."""
        rng = self._cluster.rng
        for leader in self._cluster.leaders():
            names = sorted(leader.node.log.configuration.members)
            voters = rng.sample(names, rng.randint((len(names) + 1) // 2, len(names)))
            learners = [name for name in self._cluster.members if name not in voters and rng.random() < 0.7]
            if may_vote(voters, self._disks):
                self._ask(leader, "change_members", voters, learners)

    @property
    def _disks(self) -> Disks:
        return {each.name: (each.disk, each.unsynced) for each in self._cluster.members.values()}

    def _replace_disk(self) -> None:
        """Reset a server to its initial state."""
        members = self._cluster.members
        member = members[self._cluster.rng.choice(list(members))]
        if may_be_lost(member.name, self._disks):
            self._crash_one(member)
            self._cluster.note(f"the disk of {member.name} is replaced")
            member.disk = Disk(Stored.first(*members))

    def _ask(self, leader: Member, what: str, *args: object) -> None:
        try:
            getattr(leader.node, what)(*args)
        except ChangeRefused:
            return
        leader.pump()
