"""Restoring a new cluster from a backup."""

import asyncio

import pytest

import rpcfw
from rpcfw.raft import restore, salvage
from rpcfw.testing import SimStorage, simulate
from tests.raft.members import Cluster, Words, WordService, address
from tests.raft.test_member import put_back


@pytest.mark.parametrize("majority_is_lost", [False, True])
def test_a_cluster_continues_from_a_backup_and_takes_new_members(majority_is_lost):
    async def scenario(simulation):
        old = Cluster(simulation)
        async with old.client() as client:
            for word in "abc":
                await client.stub(WordService).add(word)
        (survivor, _) = await old.followers()
        if majority_is_lost:
            for name in old.members:
                if name != survivor:
                    simulation.hosts[name].crash()
            await simulation.hosts[survivor].stop()
            state = await salvage(SimStorage(simulation.hosts[survivor].disk), Words())
        else:
            await asyncio.sleep(0.1)
            state = await old.members[survivor].backup()
            for name in old.members:
                simulation.hosts[name].crash()
        voters = [address("m1"), address("m2")]
        new = Cluster(simulation, "")
        for name in ("m1", "m2"):
            storage = SimStorage(simulation.host(name).disk)
            await restore(storage, state, voters)
            with pytest.raises(FileExistsError, match="because the storage is not empty"):
                await restore(storage, state, voters)
            new.start(name)
        new.start("m3")
        leader = new.members[await new.leader()]
        await leader.read()
        await leader.change_members([*voters, address("m3")])
        async with rpcfw.connect(*voters, address("m3")) as client:
            assert await client.stub(WordService).add("d") == 4
        await asyncio.sleep(0.1)
        assert new.machines["m3"].words == [*"abcd"]

    simulate(scenario)


def test_members_that_were_restored_from_different_backups_reject_each_other(caplog):
    async def scenario(simulation):
        states = {"n1": b'["a", "b"]', "n2": b'["a", "b"]', "n3": b'["a"]'}
        voters = [*map(address, states)]
        cluster = Cluster(simulation, "")
        for name, state in states.items():
            await restore(SimStorage(simulation.host(name).disk), state, voters)
            cluster.start(name)
        for _ in range(2):
            await asyncio.sleep(1.0)
            async with rpcfw.connect(*voters) as client:
                await client.stub(WordService).add("c")
            assert cluster.members["n3"].status.leader is None
            assert cluster.machines["n3"].words == ["a"]
            for name in states:
                simulation.hosts[name].crash()
                simulation.hosts[name].restart()
        put_back(simulation.hosts["n3"].disk, {})
        await asyncio.sleep(2.0)
        assert cluster.machines["n3"].words == [*"abcc"]
        (cluster_id,) = {member.status.cluster for member in cluster.members.values()}
        assert cluster_id is not None

    simulate(scenario)
    assert "were restored from different backups" in caplog.text
