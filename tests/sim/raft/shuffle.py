"""Runs the events of the Raft core in random order, without a clock.

Messages arrive in any order, late and again; disks sync when they like; nodes crash between any two steps, and up to
half of them at a time may have lost their disks. The paper's safety properties are checked after each step, and that no
read is answered from a state older than when it was asked.
"""

from __future__ import annotations

import contextlib
import random
from collections import deque

from examples.consensus.replay.disk import Disk
from rpcfw.raft.core import ChangeRefused, Message, Node, NotLeader, Options, Ready, Role, Stored
from tests.sim.raft.invariants import Invariants, Violation
from tests.sim.raft.lost_disks import may_be_lost

STEPS = 3000
MOST_MESSAGES = 60
ELECTION_TICKS = 8


class Host:
    """A node, its disk, and what the disk has not synced."""

    def __init__(self, name: str, stored: Stored, options: Options, rng: random.Random) -> None:
        self.name = name
        self.disk = Disk(stored)
        self._options = options
        self._rng = rng
        self.start()

    def start(self) -> None:
        """Start from the persisted state."""
        self.node: Node | None = Node(self.name, self.disk.stored(), self._rng, self._options)
        self.writes: deque[Ready] = deque()
        self.commit = self.node.commit
        self.led = 0
        self.reads: dict[int, int] = {}

    def crash(self) -> None:
        """Lose power."""
        self.disk.lose_power(self.writes, self._rng)
        self.node = None


class Shuffle:
    """A cluster and everything that may happen to it."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        options = Options(
            election_ticks=ELECTION_TICKS,
            heartbeat_ticks=1,
            max_batch_bytes=rng.choice((1, 100)),
            max_in_flight=rng.choice((1, 3)),
        )
        names = [f"n{number + 1}" for number in range(rng.choice((3, 3, 4, 5)))]
        self.hosts = [Host(name, Stored.first(*names), options, rng) for name in names]
        self.names = names
        self.messages: list[tuple[str, Message]] = []
        self.invariants = Invariants(lambda: [host.node for host in self.hosts if host.node is not None])

    def play(self, steps: int = STEPS) -> Shuffle:
        """Run the given number of random steps."""
        rng = self.rng
        actions = {
            self.deliver: 60,
            self.sync: 25,
            self.tick: rng.choice((1, 4)),
            self.propose: 5,
            self.read: 3,
            self.campaign: rng.choice((0.3, 1)),
            self.crash: rng.choice((0.3, 2)),
            self.restart: 3,
            self.compact: 1,
            self.replace_disk: rng.choice((0, 0.3, 2)),
            self.transfer: 0.3,
            self.change_members: rng.choice((0, 0.5)),
        }
        if rng.random() < 0.8:
            self.found()
        for action in rng.choices(list(actions), weights=list(actions.values()), k=steps):
            host = rng.choice(self.hosts)
            if host.node is not None:
                action(host, host.node)
                self.look(host)
            elif action == self.restart:
                host.start()
                self.wait(host)
        return self

    def found(self) -> None:
        """Bootstrap a new cluster, which requires all nodes."""
        host = self.hosts[0]
        assert host.node is not None
        host.node.campaign()
        while not host.node.commit:
            for each in self.hosts:
                self.look(each)
                while each.writes:
                    self._sync(each, 1)
                self.look(each)
            messages, self.messages = self.messages, []
            for to, message in messages:
                receiver = self.hosts[self.names.index(to)].node
                assert receiver is not None
                receiver.step(message)
        for each in self.hosts:
            self.look(each)

    def look(self, host: Host) -> None:
        """Perform the node's pending actions immediately and check the result."""
        node = host.node
        if node is None:
            return
        ready = node.ready()
        if ready is not None:
            self.invariants.wrote(node, ready.entries)
            self.messages += ready.messages
            host.writes.append(ready)
            for read in ready.reads:
                asked = host.reads.pop(read.ticket)
                if read.index is not None and read.index < asked:
                    raise Violation(f"{host.name} answers a read at {read.index}, when {asked} was committed")
        if node.role is Role.LEADER and host.led != node.term:
            host.led = node.term
            self.invariants.elected(node)
        if node.commit != host.commit:
            self.invariants.committed_to(node, host.commit)
            host.commit = node.commit

    def deliver(self, host: Host, node: Node) -> None:
        """Deliver a random message, possibly keeping a duplicate. Advance time if there is none."""
        if not self.messages:
            if node.role is Role.LEADER or node.leader is not None:
                node.tick()
            else:
                self.campaign(host, node)
            return
        rng, messages = self.rng, self.messages
        position = int(len(messages) * rng.random() ** 0.3)  # the latest ones first, mostly
        to, message = messages[position]
        if rng.random() < 0.9:
            messages[position] = messages[-1]
            messages.pop()
        if len(messages) > MOST_MESSAGES:
            del messages[: MOST_MESSAGES // 2]
        receiver = self.hosts[self.names.index(to)]
        if receiver.node is not None:
            receiver.node.step(message)
            self.look(receiver)

    def sync(self, host: Host, node: Node) -> None:
        """Sync some of a disk's pending writes."""
        self._sync(host, self.rng.randint(1, 5))

    def _sync(self, host: Host, count: int) -> None:
        for _ in range(min(len(host.writes), count)):
            ready = host.writes.popleft()
            host.disk.sync([ready])
            self.messages += ready.messages_after_sync
            assert host.node is not None
            host.node.advance(ready)

    def tick(self, host: Host, node: Node) -> None:
        """A tick passes."""
        node.tick()

    def wait(self, host: Host) -> None:
        """Let an election timeout pass on a node without contact from a leader."""
        if host.node is not None and host.node.role is not Role.LEADER:
            for _ in range(ELECTION_TICKS):
                host.node.tick()
            self.look(host)

    def campaign(self, host: Host, node: Node) -> None:
        """Start an election, as if every node's election timeout had passed."""
        for other in self.hosts:
            self.wait(other)
        node.campaign()
        rival = self.rng.choice(self.hosts)
        if rival.node is not None:
            rival.node.campaign()
            self.look(rival)

    def propose(self, host: Host, node: Node) -> None:
        """A leader gets a command."""
        with contextlib.suppress(NotLeader):
            node.propose(b"%d" % self.rng.randrange(1000))

    def read(self, host: Host, node: Node) -> None:
        """A leader gets a read."""
        if node.role is Role.LEADER:
            committed = len(self.invariants.committed) - 1
            host.reads[node.read()] = committed

    def crash(self, host: Host, node: Node) -> None:
        """A node loses its power."""
        host.crash()

    def replace_disk(self, host: Host, node: Node) -> None:
        """Start a node with an empty disk and its initial configuration."""
        if may_be_lost(host.name, {each.name: (each.disk, each.writes) for each in self.hosts}):
            host.disk = Disk(Stored.first(*self.names))
            host.start()

    def restart(self, host: Host, node: Node) -> None:
        """Restart a crashed node."""

    def compact(self, host: Host, node: Node) -> None:
        """Take a snapshot of a node's persisted state."""
        index = min(node.commit, node.log.synced)
        if index > node.log.snapshot.index and not host.writes:
            snapshot = node.snapshot_at(index)
            node.compact(snapshot, self.rng.choice((0, 2)))
            host.disk.compact(snapshot, node.log.start_index)

    def transfer(self, host: Host, node: Node) -> None:
        """A leader is asked to hand over."""
        self._ask(node, "transfer", self.rng.choice(self.names))

    def change_members(self, host: Host, node: Node) -> None:
        """A leader is asked to change the voters."""
        voters = self.rng.sample(self.names, self.rng.randint(2, len(self.names)))
        self._ask(node, "change_members", voters, set(self.names) - set(voters))

    @staticmethod
    def _ask(node: Node, what: str, *args: object) -> None:
        with contextlib.suppress(NotLeader, ChangeRefused):
            getattr(node, what)(*args)
