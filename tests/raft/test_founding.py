"""Founders form one cluster with all of their voters, and a founder that has lost its disk forms no other."""

import asyncio

import pytest

import rpcfw
from rpcfw.testing import simulate
from tests.raft.members import Cluster, address
from tests.raft.test_identity import add, errors
from tests.raft.test_replacement import replace_disk

pytestmark = pytest.mark.scenarios


def addresses(names):
    return [*map(address, names.split())]


async def grown(simulation, voters=""):
    """Return a cluster that has grown from n1, which was restarted with these voters."""
    cluster = Cluster(simulation, "n1")
    await add(cluster, "a")
    await cluster.restart("n1", addresses(voters))
    cluster.start("n2")
    cluster.start("n3")
    await cluster.members[await cluster.leader()].change_members(addresses("n1 n2 n3"))
    await add(cluster, "b")
    return cluster


@pytest.mark.parametrize(("voters", "learners"), [("n1 n2", ""), ("n1", "n2"), ("n2", "")])
def test_a_member_that_was_started_alone_adds_no_other(voters, learners):
    async def scenario(simulation):
        cluster = Cluster(simulation, "n1")
        cluster.start("n2")
        await add(cluster, "a")
        founder = cluster.members["n1"]
        with pytest.raises(rpcfw.RpcError, match=r"FAILED_PRECONDITION.*started alone.*--join"):
            await founder.change_members(addresses(voters), addresses(learners))
        await founder.change_members(addresses("n1"))
        assert (founder.status.voters, founder.status.learners) == ((address("n1"),), ())

    simulate(scenario)


@pytest.mark.parametrize("voters", ["", "n1 n2 n3"], ids=["join", "peers"])
def test_the_founder_of_a_grown_cluster_rejoins_it_after_losing_its_disk(voters):
    async def scenario(simulation):
        cluster = await grown(simulation, voters)
        for name in ("n2", "n3"):
            simulation.hosts[name].crash()
        await replace_disk(cluster, "n1", addresses(voters))
        await asyncio.sleep(2)
        assert cluster.members["n1"].status.role != "leader"
        for name in ("n2", "n3"):
            simulation.hosts[name].restart()
        await asyncio.sleep(2)
        assert cluster.machines["n1"].words == ["a", "b"]

    simulate(scenario)


@pytest.mark.parametrize("learners", ["", "n2 n3"])
def test_a_directory_that_lists_others_does_not_start_alone(learners):
    async def scenario(simulation):
        cluster = await grown(simulation)
        if learners:
            await cluster.members["n1"].change_members(addresses("n1"), addresses(learners))
        await cluster.restart("n1", addresses("n1"))
        assert isinstance(error := cluster.ended["n1"], ValueError)
        assert "lists tcp://n2:7000, tcp://n3:7000" in str(error)
        assert "--join" in str(error)
        await cluster.restart("n1")
        await asyncio.sleep(1)
        assert cluster.machines["n1"].words == ["a", "b"]

    simulate(scenario)


def test_the_last_member_of_a_cluster_starts_alone():
    async def scenario(simulation):
        cluster = await grown(simulation)
        await cluster.members["n1"].change_members(addresses("n1"))
        await cluster.restart("n1", addresses("n1"))
        await add(cluster, "c")
        assert cluster.machines["n1"].words == ["a", "b", "c"]

    simulate(scenario)


@pytest.mark.parametrize("wrong", ["n1 n2", "n1 n2 n4", "n1 n2 n3 n4"])
def test_founders_with_different_voters_wait_until_the_list_is_corrected(wrong, caplog):
    async def scenario(simulation):
        cluster = Cluster(simulation, "")
        cluster.addresses = addresses("n1 n2 n3")
        cluster.start("n1", addresses(wrong))
        cluster.start("n2", cluster.addresses)
        await asyncio.sleep(2)
        cluster.start("n3", cluster.addresses)
        await asyncio.sleep(2)
        assert {member.status.leader for member in cluster.members.values()} == {None}
        assert errors(caplog, f"tcp://n1:7000 was started with the voters {', '.join(addresses(wrong))}")
        await cluster.restart("n1", reversed(cluster.addresses))
        await add(cluster, "a")
        assert {member.status.voters for member in cluster.members.values()} == {tuple(cluster.addresses)}

    simulate(scenario)


def test_emptied_members_with_different_voters_both_rejoin():
    async def scenario(simulation):
        cluster = Cluster(simulation, "n1 n2 n3 n4 n5")
        await add(cluster, "a")
        await replace_disk(cluster, "n1", addresses("n1 n2 n3"))
        await replace_disk(cluster, "n2", cluster.addresses)
        await asyncio.sleep(2)
        assert [machine.words for machine in cluster.machines.values()] == [["a"]] * 5

    simulate(scenario)
