"""A new cluster from what another one had."""

import asyncio

import pytest

import rpcfw
from rpcfw.raft import restore, salvage
from rpcfw.testing import SimStorage, simulate
from tests.raft.members import Cluster, Words, WordService, address


@pytest.mark.parametrize("majority_is_lost", [False, True])
def test_a_cluster_goes_on_from_a_backup_and_takes_new_members(majority_is_lost):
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
