"""The logs, readiness and metrics of a Raft member."""

import asyncio
import logging

import pytest

import rpcfw
from rpcfw.health import Health, Status
from rpcfw.raft import Member
from rpcfw.storage import FileStorage
from rpcfw.telemetry.owners import Owners
from rpcfw.testing import simulate
from tests.raft.members import Cluster, Words, address


def test_elections_and_a_lost_majority_are_logged_and_change_health(caplog):
    caplog.set_level(logging.INFO, "rpcfw_raft")

    async def scenario(simulation):
        cluster = Cluster(simulation)
        leader, followers = await cluster.leader(), await cluster.followers()
        await cluster.members[leader].propose(b"a")
        assert f"{address(leader)} was elected leader" in caplog.text
        assert f"{address(followers[0])} follows {address(leader)}" in caplog.text
        async with rpcfw.connect(address(leader)) as client:
            health = client.stub(Health)
            assert await health.check() is Status.SERVING
            simulation.partition(leader, followers)
            await asyncio.sleep(5)
            found = [await health.check(name) for name in ("", "test.Words", "raft.Peer")]
            assert found == [Status.NOT_SERVING, Status.NOT_SERVING, Status.SERVING]
            (line,) = [line for line in caplog.messages if "has no leader" in line]
            assert f"{address(leader)} has no leader: a majority of the members cannot be reached" in line
            simulation.heal()
            await asyncio.sleep(3)
            assert await health.check() is Status.SERVING
            assert f"{address(leader)} has a leader again" in caplog.text

    simulate(scenario)


@pytest.mark.slow
def test_a_follower_that_does_not_catch_up_is_logged_once(caplog):
    async def scenario(simulation):
        cluster = Cluster(simulation, compact_after_bytes=100, keep_entries=0, max_state_bytes=10)
        leader, (late, other) = await cluster.leader(), await cluster.followers()
        await cluster.members[leader].propose(b"a")
        simulation.partition(late, [leader, other])
        for _ in range(10):
            await cluster.members[leader].propose(b"word")
        await asyncio.sleep(3)
        simulation.heal()
        await asyncio.sleep(22)
        (line,) = [line for line in caplog.messages if "is not catching up" in line]
        assert address(late) in line
        assert sum("exceeds max_state_bytes" in line for line in caplog.messages) == 1

    simulate(scenario)


def test_metrics_describe_each_member(tmp_path):
    async def main():
        name = "tcp://127.0.0.1:1"  # a single voter never connects to its own address
        member = Member(name, Words(), FileStorage(tmp_path), voters=[name])
        owners = Owners()
        async with rpcfw.serve(member.service, lifespan=member, listen="tcp://127.0.0.1:0") as server:
            owners.add(server)
            async with asyncio.timeout(30):
                while server.health.status() is not Status.SERVING:
                    await server.health.changed()
            await member.propose(b"a")
            found = {each.name: each.points for each in owners.measure()}
            for gauge, value in {"ready": 1, "is_leader": 1, "applied_index": member.status.applied}.items():
                (point,) = found[f"rpcfw.raft.{gauge}"]
                assert point == type(point)({"member": name}, value)
        assert not [each for each in owners.measure() if "raft" in each.name]

    asyncio.run(main())
