"""Members that restart with an empty disk."""

import asyncio
import random
from unittest import mock

import pytest

from rpcfw._cli.commands.raft import _error_of
from rpcfw.health import Status
from rpcfw.raft.core import Entry, HardState, Node, Stored, VoteReply
from rpcfw.raft.core.leadership import Leadership
from rpcfw.testing import simulate
from tests.raft.members import Cluster, address


async def replace_disk(cluster, name, voters=()):
    host = cluster.simulation.hosts[name]
    host.crash()
    await host.call(lambda: asyncio.sleep(0))  # the disk requires power
    for file in host.disk.listdir():
        host.disk.remove(file)
    host.disk.fsync_dir()
    host.run(cluster.program(name, voters))


async def founded(simulation, **options):
    cluster = Cluster(simulation, **options)
    leader = await cluster.leader()
    await cluster.members[leader].propose(b"a")
    return cluster, leader, await cluster.followers()


def membership_outside_the_log():
    """Keep the membership out of the log, as in some stored folders."""
    append = Leadership._append
    return mock.patch.object(Leadership, "_append", lambda self, data=None, **_: append(self, data))


@pytest.mark.parametrize("voters", ["", "n1 n2 n3", "n1 n2 n3 n4"], ids=["join", "peers", "wrong peers"])
def test_emptied_members_learn_the_voters_and_can_lead(voters):
    async def scenario(simulation):
        cluster, leader, followers = await founded(simulation)
        for name in followers:
            await replace_disk(cluster, name, [*map(address, voters.split())])
            await asyncio.sleep(2)
            assert [*cluster.members[name].status.voters] == cluster.addresses
        simulation.hosts[leader].crash()
        assert await cluster.members[await cluster.leader()].propose(b"b") == 2

    simulate(scenario)


def test_the_next_leader_repairs_members_that_lack_the_voters():
    async def scenario(simulation):
        with membership_outside_the_log():
            cluster, leader, followers = await founded(simulation)
            for name in followers:
                await replace_disk(cluster, name)
                await asyncio.sleep(2)
                member = cluster.members[name]
                await simulation.hosts[name].call(member._running.snapshots.compact)
                assert member._driver.removed_at(address(leader)) == 0
                assert "does not know the voters" in _error_of(member.status)
        simulation.hosts[leader].crash()
        simulation.hosts[leader].run(cluster.program(leader, cluster.addresses))
        await asyncio.sleep(1)
        assert cluster.members[leader].status.role == "leader"
        for member in cluster.members.values():
            assert [*member.status.voters] == cluster.addresses

    simulate(scenario)


def test_an_emptied_member_is_ready_once_it_counts_and_has_applied_the_log():
    async def scenario(simulation):
        cluster, leader, (name, _) = await founded(simulation)

        def expect(health):
            status = cluster.members[name].status
            assert status.leader == address(leader)
            assert cluster.servers[name].health.status() is health
            assert ("recovering" in _error_of(status)) == (health is Status.NOT_SERVING)

        with mock.patch.object(Leadership, "_end_recoveries"):
            await replace_disk(cluster, name)
            await asyncio.sleep(2)
            expect(Status.NOT_SERVING)
            application = cluster.members[name]._driver.application
            application.pause()
            await cluster.members[leader].propose(b"b")
        await asyncio.sleep(0.5)
        expect(Status.NOT_SERVING)
        application.resume()
        await asyncio.sleep(0.5)
        expect(Status.SERVING)

    simulate(scenario)


@pytest.mark.parametrize(
    ("entries", "rival_recovery", "is_lost"),
    [((), 7, False), ((Entry(1, 1),), 0, False), ((), 0, True), ((Entry(1, 1, b"a"),), 7, True)],
    ids=["first election", "interrupted founding", "empty log", "log with a command"],
)
def test_a_failed_election_only_reports_lost_data_if_there_was_some(entries, rival_recovery, is_lost):
    stored = Stored(HardState(1, recovery=5), Stored.first("n1", "n2", "n3").snapshot, entries)
    node = Node("n1", stored, random.Random(0))
    node.campaign()
    node.step(VoteReply(2, "n2", granted=True, pre_vote=True, recovery=6))
    node.step(VoteReply(1, "n3", granted=False, pre_vote=True, recovery=rival_recovery))
    node.campaign()
    assert ("lost their stored data" in node.obstacle) == is_lost
