"""Limits in bytes and time: slow commands, large commands and large snapshots."""

import asyncio
import contextvars
import random
from types import SimpleNamespace

import pytest

from rpcfw.raft import MemberOptions, application
from rpcfw.raft.core import Entry, Node, Stored
from rpcfw.testing import simulate
from tests.raft.members import Cluster, Words

LARGE = b"x" * 600_000


def test_a_burst_of_slow_commands_lets_the_loop_run_between_them(monkeypatch):
    machine = Words()
    monkeypatch.setattr(application, "time", SimpleNamespace(monotonic=lambda: 0.002 * len(machine.words)))

    async def main():
        node = Node("n1", Stored.first("n1"), random.Random(0))
        slices = []
        applier = application.Application(
            node, machine, MemberOptions(), lambda: slices.append(len(machine.words)), pytest.fail
        )
        applier.take([Entry(index, 1, b"%d" % index) for index in range(1, 151)])
        applier.take([Entry(index, 1, b"%d" % index) for index in range(151, 301)])
        assert slices == [3]
        while applier.applied < 300:
            await asyncio.sleep(0)
        assert slices == [*range(3, 301, 3)]
        assert machine.words == [str(index) for index in range(1, 301)]

    asyncio.run(main())


def test_the_entries_kept_after_a_snapshot_are_limited_in_bytes():
    async def scenario(simulation):
        cluster = Cluster(simulation, "n1", compact_after_bytes=10_000, keep_bytes=3_500)
        member = cluster.members[await cluster.leader()]
        for _ in range(50):
            await member.propose(b"x" * 1000)
        await asyncio.sleep(1)
        log = member._driver.node.log
        assert log.snapshot.index > 40
        assert log.snapshot.index - log.start_index == 3

    simulate(scenario)


def block_in(simulation, name, machine, method):
    """Make a method of a state machine block its host for half a second, and return the list of its calls."""
    original, calls, loop = getattr(machine, method), [], asyncio.get_running_loop()
    context = contextvars.copy_context()  # a timer in the host's context would be paused too

    def slow(*arguments):
        calls.append(method)
        simulation.pause(name)
        loop.call_later(0.5, simulation.resume, name, context=context)
        return original(*arguments)

    setattr(machine, method, slow)
    return calls


@pytest.mark.parametrize("slow_role", ["leader", "followers"])
def test_saving_a_large_state_causes_no_election(slow_role):
    async def scenario(simulation):
        cluster = Cluster(simulation, compact_after_bytes=1_100_000)
        leader = await cluster.leader()
        member = cluster.members[leader]
        await member.propose(LARGE)
        term = member.status.term
        names = [leader] if slow_role == "leader" else await cluster.followers()
        calls = [block_in(simulation, name, cluster.machines[name], "save") for name in names]
        await member.propose(LARGE)
        await asyncio.sleep(2)
        assert all(calls)
        assert (member.status.role, member.status.term) == ("leader", term)
        simulation.hosts[leader].crash()  # the pause is over, so failover is fast again
        async with asyncio.timeout(1.5):
            await cluster.leader(but=leader)

    simulate(scenario)


def test_loading_a_large_snapshot_causes_no_election():
    async def scenario(simulation):
        cluster = Cluster(simulation, compact_after_bytes=1_100_000, keep_entries=0)
        leader = await cluster.leader()
        member = cluster.members[leader]
        await member.propose(b"a")
        await asyncio.sleep(0.5)
        late, other = await cluster.followers()
        simulation.partition(late, [leader, other])
        for _ in range(2):
            await member.propose(LARGE)
        await asyncio.sleep(1)
        term = member.status.term
        calls = block_in(simulation, late, cluster.machines[late], "load")
        original = cluster.machines[late].load  # the majority depends on this follower while it loads
        cluster.machines[late].load = lambda state: (simulation.hosts[other].crash(), original(state))
        simulation.heal()
        await asyncio.sleep(10)
        assert calls
        assert (member.status.role, member.status.term) == ("leader", term)

    simulate(scenario)
