"""A cluster of Raft cores in virtual time, in plain Python: a queue of events, and for each node a disk and a store.

The network loses, repeats, delays and reorders messages; disks take time to sync; clocks run at different rates.
`faults.py` makes it worse, `clients.py` uses it.
"""

from __future__ import annotations

import heapq
import random
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from examples.consensus.replay.disk import Disk
from examples.consensus.replay.wording import show
from rpcfw.raft.core import Entry, Message, Node, Options, Ready, Role, Stored
from tests.sim.raft.invariants import Invariants, Violation

TICK_S = 0.01
Done = Callable[[Any], None]


class Member:
    """A node with its driver: disk, key-value store, and the clients that wait."""

    def __init__(self, name: str, cluster: Cluster, stored: Stored | None) -> None:
        self.name = name
        self.disk = Disk(stored)
        self.rate = 1.0
        self.is_up = False
        self.lives = 0
        self._cluster = cluster
        self.start()

    def start(self) -> None:
        """Start the member."""
        cluster = self._cluster
        self.lives += 1
        cluster.note(f"{self.name} starts")
        self.is_up = True
        stored = self.disk.stored()
        rng = random.Random(f"{cluster.seed}/{self.name}/{self.lives}")
        self.node = Node(self.name, stored, rng, cluster.options)
        self.state = dict(cluster.states[stored.snapshot.index])
        self.applied = self._seen_commit = stored.snapshot.index
        self._led = 0
        self._queue: deque[Ready] = deque()
        self._syncing = 0
        self._proposals: dict[int, tuple[int, Done]] = {}
        self._tickets: dict[int, Done] = {}
        self._reads: list[tuple[int, Done]] = []
        cluster.after(TICK_S * cluster.rng.random(), self._tick, self.lives)

    def crash(self) -> None:
        """Simulate a power failure."""
        self.is_up = False
        self._cluster.note(f"{self.name} crashes")
        self.disk.lose_power(self._queue, self._cluster.rng)

    @property
    def unsynced(self) -> Iterable[Ready]:
        """Return the writes that are not on disk yet."""
        return self._queue

    def _tick(self, life: int) -> None:
        if self.is_up and life == self.lives:
            self.node.tick()
            self.pump()
            self._cluster.after(TICK_S / self.rate, self._tick, life)

    def deliver(self, message: Message) -> None:
        """A message has arrived."""
        if self.is_up:
            self.node.step(message)
            self.pump()

    # ------------------------------------------------------------------------------------------------ clients

    def propose(self, data: bytes, done: Done) -> None:
        """Propose a command. `done` receives its result, or False if it will never take effect."""
        entry = self.node.propose(data)
        self._proposals[entry.index] = (entry.term, done)
        self.pump()

    def read(self, key: str, done: Done) -> None:
        """Read a key; `done` gets its value, or False."""
        self._tickets[self.node.read()] = lambda fresh: done(fresh and (self.state.get(key),))
        self.pump()

    # ------------------------------------------------------------------------------------------------- driver

    def pump(self) -> None:
        """Perform the node's pending actions."""
        node, cluster = self.node, self._cluster
        ready = node.ready()
        if ready is not None:
            self._do(ready)
        self._check()
        if self.applied - node.log.snapshot.index >= cluster.compact_after:
            self._compact()
        if self._queue and not self._syncing:
            self._syncing = len(self._queue)
            cluster.after(cluster.sync_s(), self._synced, self.lives)

    def _do(self, ready: Ready) -> None:
        cluster = self._cluster
        if ready.entries:
            cluster.invariants.wrote(self.node, ready.entries)
        for to, message in ready.messages:
            cluster.send(self.name, to, message)
        if ready.must_sync or ready.messages_after_sync:
            self._queue.append(ready)
        if ready.snapshot is not None:
            self.state = dict(cluster.states[ready.snapshot.index])
            self.applied = ready.snapshot.index
        for entry in ready.committed:
            self._apply(entry)
        for read in ready.reads:
            done = self._tickets.pop(read.ticket)
            if read.index is None:
                done(False)
            else:
                self._reads.append((read.index, done))
        if self._reads:
            for index, done in [read for read in self._reads if read[0] <= self.applied]:
                self._reads.remove((index, done))
                done(True)

    def _check(self) -> None:
        node = self.node
        if node.role is Role.LEADER and self._led != node.term:
            self._led = node.term
            self._cluster.note(f"{self.name} leads term {node.term}")
            self._cluster.invariants.elected(node)
        if node.commit != self._seen_commit:
            self._cluster.invariants.committed_to(node, self._seen_commit)
            self._seen_commit = node.commit

    def _synced(self, life: int) -> None:
        if not self.is_up or life != self.lives:
            return
        done = [self._queue.popleft() for _ in range(self._syncing)]
        self._syncing = 0
        self.disk.sync(done)
        for ready in done:
            for to, message in ready.messages_after_sync:
                self._cluster.send(self.name, to, message)
            self.node.advance(ready)
        self.pump()

    def _apply(self, entry: Entry) -> None:
        if entry.index != self.applied + 1:
            raise Violation(f"{self.name} applies entry {entry.index} after {self.applied}")
        self.applied = entry.index
        result: Any = None
        if entry.data:
            op, key, *args = self._cluster.commands[int(entry.data)]
            if op == "write":
                self.state[key] = args[0]
            else:
                result = self.state.get(key) == args[0]
                if result:
                    self.state[key] = args[1]
        waiting = self._proposals.pop(entry.index, None)
        if waiting is not None:
            term, done = waiting
            done((result,) if term == entry.term else False)

    def _compact(self) -> None:
        snapshot = self.node.snapshot_at(self.applied)
        self._cluster.states.setdefault(snapshot.index, dict(self.state))
        self.node.compact(snapshot, self._cluster.keep)
        self.disk.compact(snapshot, self.node.log.start_index)


class Cluster:
    """The nodes, what is between them, and what is going to happen.

    Attributes:
        now: seconds since the start.
        commands: the command of each entry, by number.
        states: what snapshots hold, by their last entry; the same on every node.
        blocked: pairs of sender and receiver between which nothing passes.
        story: what happened, line by line, if it is a list.
        compact_after: how many entries a node applies before it takes a snapshot; it keeps `keep` entries before it.
    """

    def __init__(self, seed: int, names: Iterable[str], options: Options) -> None:
        self.seed = seed
        self.rng = random.Random(seed)
        self.options = options
        self.now = 0.0
        self.commands: list[tuple[Any, ...]] = []
        self.states: dict[int, dict[str, Any]] = {0: {}}
        self.blocked: set[tuple[str, str]] = set()
        self.loss = self.repeats = 0.0
        self.delay_s = 0.001
        self.slow_disk = 1.0
        self.compact_after = self.rng.choice((10, 50, 1000))
        self.keep = self.rng.choice((0, 5, 50))
        self.story: list[str] | None = None
        self._events: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._count = 0
        self.members: dict[str, Member] = {}
        self.invariants = Invariants(
            lambda: [member.node for member in self.members.values() if member.is_up]
        )
        names = list(names)
        for name in names:
            self.members[name] = Member(name, self, Stored.first(*names))

    def join(self, name: str) -> None:
        """Start a node that belongs to no cluster yet."""
        self.members[name] = Member(name, self, None)

    def after(self, delay_s: float, action: Callable[..., None], *args: Any) -> None:
        """Schedule a callback."""
        self._count += 1
        heapq.heappush(self._events, (self.now + delay_s, self._count, action, args))

    def send(self, sender: str, to: str, message: Message) -> None:
        """Send a message, occasionally dropping or duplicating it."""
        if (sender, to) in self.blocked:
            return
        rng = self.rng
        if self.loss and rng.random() < self.loss:
            return
        self.after(self.delay_s * (0.2 + 1.6 * rng.random()), self._arrive, sender, to, message)
        if self.repeats and rng.random() < self.repeats:
            self.after(self.delay_s * 200 * rng.random(), self._arrive, sender, to, message)

    def _arrive(self, sender: str, to: str, message: Message) -> None:
        if self.story is not None and self.members[to].is_up:
            self.note(f"{sender} -> {to} {show(message)}")
        self.members[to].deliver(message)

    def note(self, text: str) -> None:
        """Add a line to the trace, if tracing is enabled."""
        if self.story is not None:
            self.story.append(f"{self.now:8.4f}  {text}")

    def sync_s(self) -> float:
        """How long a sync takes this time."""
        return self.slow_disk * (0.0005 + 0.002 * self.rng.random())

    def run(self, until: float, enough: Callable[[], bool] | None = None) -> bool:
        """Run until the time limit or the stop condition. Return whether the condition was met."""
        events = self._events
        while events and events[0][0] <= until:
            self.now, _, action, args = heapq.heappop(events)
            action(*args)
            if enough is not None and enough():
                return True
        self.now = until
        return False

    def leaders(self) -> list[Member]:
        """Return the members in the leader role."""
        return [
            member for member in self.members.values() if member.is_up and member.node.role is Role.LEADER
        ]
