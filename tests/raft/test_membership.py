"""Membership changes and leadership transfer on simulated hosts."""

import asyncio

import pytest

import rpcfw
from rpcfw.testing import simulate
from tests.raft.members import Cluster, WordService, address


@pytest.mark.slow
def test_a_new_member_gets_the_log_before_it_votes_and_one_that_was_removed_is_quiet():
    async def scenario(simulation):
        cluster = Cluster(simulation, compact_after_bytes=1000, keep_entries=5)
        async with cluster.client() as client:
            words = client.stub(WordService)
            for number in range(30):
                await words.add(f"{number}")
            cluster.start("n4")
            leader = await cluster.leader()
            gone, stays = await cluster.followers()
            voters = sorted(map(address, (leader, stays, "n4")))
            await cluster.members[leader].change_members(voters)
            status = cluster.members["n4"].status
            assert (list(status.voters), status.learners) == (voters, ())
            assert len(cluster.machines["n4"].words) == 30
            await asyncio.sleep(15.0)  # its connections are closed by then
            assert cluster.members[gone].status.role == "removed"
            term = cluster.members[leader].status.term
            before = len(simulation.trace.lines)
            await asyncio.sleep(5.0)
            events = simulation.trace.lines[before:]
            assert cluster.members[leader].status.term == term
            assert [event for event in events if event.split()[1] == gone and "peer=test" not in event] == []
            await cluster.members[leader].change_members(cluster.addresses)
            assert await words.add("z") == 31
            await asyncio.sleep(0.5)
            assert cluster.machines[gone].words == cluster.machines[leader].words
            assert cluster.members[gone].status.role == "follower"

    simulate(scenario)


def test_a_member_that_is_not_there_is_not_made_a_voter():
    async def scenario(simulation):
        cluster = Cluster(simulation)
        leader = cluster.members[await cluster.leader()]
        await asyncio.sleep(0.1)
        with pytest.raises(rpcfw.RpcError, match="tcp://n9:7000 is not catching up and remains a learner"):
            async with asyncio.timeout(9.5):  # the error must arrive within the default 10 s timeout
                await leader.change_members([*cluster.addresses, address("n9")])
        assert leader.status.learners == (address("n9"),)
        await leader.change_members(cluster.addresses)
        assert leader.status.learners == ()

    simulate(scenario)


def test_a_member_with_the_data_of_another_cluster_is_rejected():
    async def scenario(simulation):
        other = Cluster(simulation, "n4 n5")
        async with other.client() as client:
            await client.stub(WordService).add("other")
        simulation.hosts["n5"].crash()
        cluster = Cluster(simulation)
        leader = cluster.members[await cluster.leader()]
        await asyncio.sleep(0.1)
        with pytest.raises(
            rpcfw.RpcError, match=r"n4:7000 has the data of another cluster \(.*n5:7000\); restart it"
        ):
            await leader.change_members([*cluster.addresses, address("n4")])
        assert (list(leader.status.voters), leader.status.learners) == (cluster.addresses, ())

    simulate(scenario)


def test_a_leader_hands_over_when_it_is_asked_to_and_before_it_ends():
    async def scenario(simulation):
        cluster = Cluster(simulation)
        first, (second, third) = await cluster.leader(), await cluster.followers()
        await asyncio.sleep(0.1)
        await cluster.members[first].transfer(address(second))
        assert cluster.members[first].status.leader == address(second)
        with pytest.raises(rpcfw.Redirect):
            await cluster.members[first].transfer(address(third))
        async with cluster.client() as client:
            await client.stub(WordService).add("a")
            stopping = simulation.hosts[second].call(cluster.servers[second].close)
            began = simulation.elapsed_s
            await client.stub(WordService).add("b")
            assert simulation.elapsed_s - began < 0.2
            await stopping
            assert simulation.elapsed_s - began < 1.0

    simulate(scenario)


def test_concurrent_changes_take_effect_in_order():
    async def scenario(simulation):
        cluster = Cluster(simulation)
        leader = cluster.members[await cluster.leader()]
        cluster.start("n4")
        await asyncio.sleep(0.1)
        requested = []  # the simulation starts the two calls in either order

        async def change(voters, learners):
            requested.append((voters, learners))
            await leader.change_members(voters, learners)

        async with asyncio.timeout(5):
            await asyncio.gather(
                change([*cluster.addresses, address("n4")], []), change(cluster.addresses, [address("n4")])
            )
        assert (list(leader.status.voters), list(leader.status.learners)) == requested[-1]

    simulate(scenario)
