"""Acknowledged writes survive a crash before any sync, with Raft journals on simulated disks."""

import asyncio
import contextlib
import json
import random
from functools import partial

import pytest

from rpcfw.raft.core import InstallSnapshot, LogDamaged, Node, NotLeader, Options, Role, Stored
from rpcfw.raft.journal import Journal
from rpcfw.testing import Crashed, Fault, Schedule, SimStorage, random_schedule, simulate

NAMES = ("n1", "n2", "n3")
POINTS = ("appended", "state saved")


class Cluster:
    """What is between the nodes, and what clients know."""

    def __init__(self, simulation, *, syncs=True):
        self.syncs = syncs
        self.rng = simulation.rng
        self.members = {}
        self.acknowledged = []
        self.longest = []
        self.wrong = []

    def send(self, to, message, state):
        if to in self.members and self.rng.random() > 0.02:
            delay_s = self.rng.uniform(0.0002, 0.002)
            asyncio.get_running_loop().call_later(delay_s, self.members[to].arrived, message, state)

    def applied(self, values):
        """Every node applies the same values in the same order."""
        length = min(len(values), len(self.longest))
        if values[:length] != self.longest[:length]:
            self.wrong.append(f"{values} and {self.longest}")
        self.longest = max(self.longest, list(values), key=len)


class Member:
    """A node with its driver, in one life of its host."""

    def __init__(self, cluster, host, journal, stored, state):
        self.cluster, self.journal, self.state = cluster, journal, state
        self.values = json.loads(state)
        self.life = host.crashes
        self.node = Node(host.name, stored, random.Random(f"{host.name}/{host.crashes}"), Options())
        self.inbox = asyncio.Queue()
        self.applied = stored.snapshot.index
        self.waiting = {}

    def arrived(self, message, state):
        self.inbox.put_nowait((message, state))

    async def run(self):
        ticking = asyncio.create_task(self.tick())
        while True:
            message, state = await self.inbox.get()
            if isinstance(message, InstallSnapshot):
                await self.journal.save_state(message.snapshot, state)
                self.received = state
            self.node.step(message)
            self.pump()
            if self.applied - self.node.log.snapshot.index >= 10:
                snapshot = self.node.snapshot_at(self.applied)
                state = json.dumps(self.values).encode()
                await self.journal.compact(snapshot, state, first=snapshot.index - 3)
                if snapshot.index > self.node.log.snapshot.index:
                    self.node.compact(snapshot, keep=3)
                    self.state = state
            assert not ticking.done()

    async def tick(self):
        while True:
            await asyncio.sleep(0.01)
            self.node.tick()
            self.pump()

    def pump(self):
        while (ready := self.node.ready()) is not None:
            self.send(ready.messages)
            if ready.snapshot is not None:
                self.state, self.applied = self.received, ready.snapshot.index
                self.values = json.loads(self.state)
            written = self.journal.write(ready)
            if self.cluster.syncs:
                written.add_done_callback(partial(self.synced, ready))
            else:
                asyncio.get_running_loop().call_soon(self.synced, ready, None)
            for entry in ready.committed:
                self.applied = entry.index
                if entry.data:
                    self.values.append(entry.data.decode())
                term, value = self.waiting.pop(entry.index, (0, ""))
                if term == entry.term:
                    self.cluster.acknowledged.append(value)
            self.cluster.applied(self.values)

    def synced(self, ready, written):
        if written is not None and written.cancelled():
            return  # the end of the run
        self.send(ready.messages_after_sync)
        self.node.advance(ready)
        self.pump()

    def send(self, messages):
        for to, message in messages:
            self.cluster.send(to, message, self.state if isinstance(message, InstallSnapshot) else None)

    def propose(self, value):
        entry = self.node.propose(value.encode())
        self.waiting[entry.index] = entry.term, value
        self.pump()


async def play(simulation, **options):
    cluster = Cluster(simulation, **options)

    async def main(host):
        storage = SimStorage(host.disk)
        journal, stored = await Journal.open(storage, Stored.first(*NAMES), segment_bytes=1000)
        state = await journal.load_state(stored.snapshot) or b"[]"
        member = cluster.members[host.name] = Member(cluster, host, journal, stored, state)
        await member.run()

    async def propose(value):
        for name, member in cluster.members.items():
            host = simulation.hosts[name]
            if host.is_up and member.life == host.crashes and member.node.role is Role.LEADER:

                async def ask(member=member):
                    member.propose(value)

                with contextlib.suppress(NotLeader, Crashed):
                    await host.call(ask)

    for name in NAMES:
        simulation.host(name, main)
    rng = simulation.rng
    crashes = random_schedule(rng, NAMES, 3.0, kinds=["crash"], mean_gap_s=0.5).at_points(rng, POINTS)
    outages = [Fault(3.5 + number * 0.5 + 0.01 * rng.random(), "crash", NAMES, 0.05) for number in range(5)]
    nemesis = simulation.inject(Schedule((*crashes, *outages)))
    number = 0
    while not nemesis.done():
        await asyncio.sleep(0.01)
        await propose(f"{number}")
        number += 1
    while "end" not in cluster.acknowledged:
        await propose("end")
        await asyncio.sleep(0.1)
    lost = [value for value in cluster.acknowledged if value not in cluster.longest]
    return len(cluster.acknowledged), lost, cluster.wrong


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_nothing_that_was_acknowledged_is_lost(seed):
    acknowledged, lost, wrong = simulate(play, seed)
    assert (lost, wrong) == ([], [])
    assert acknowledged > 50


@pytest.mark.slow
def test_nodes_that_do_not_wait_for_the_sync_are_detected():
    def is_wrong(seed):
        try:
            _, lost, wrong = simulate(partial(play, syncs=False), seed)
        except LogDamaged:
            return True
        return bool(lost or wrong)

    assert any(is_wrong(seed) for seed in range(10))
