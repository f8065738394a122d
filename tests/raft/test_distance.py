"""A longer election timeout lets members be far apart, and a shorter one does not shorten other timeouts."""

import asyncio

import pytest

import rpcfw
from rpcfw import raft
from rpcfw.raft.core import Options
from rpcfw.testing import Conditions, SimStorage, simulate
from tests.raft.members import LIMITS, Cluster, WordService, address
from tests.raft.test_failover import Tally, leader_among
from tests.seed import SEED

NAMES = "n1", "n2", "n3"
URLS = [address(name) for name in NAMES]


def apart(round_trip_ms):
    return Conditions(latency_s=round_trip_ms / 2000)


def start_tallies(simulation, election_ticks, connect=rpcfw.connect):
    options = raft.MemberOptions(protocol=Options(election_ticks=election_ticks))

    async def main(host):
        settings = {"options": options, "connect": connect, "limits": LIMITS}
        async with raft.serve(
            Tally, address(host.name), peers=URLS, data=SimStorage(host.disk), **settings
        ) as server:
            await server.wait_closed()

    for name in NAMES:
        simulation.host(name, main)


def test_distant_members_replace_a_killed_leader():
    async def scenario(simulation):
        cluster = Cluster(simulation, protocol=Options(election_ticks=100))
        leader = await asyncio.wait_for(cluster.leader(), 30)
        async with cluster.client() as client:
            await client.stub(WordService).add("before")
            await simulation.crash(leader)
            await asyncio.wait_for(cluster.leader(but=leader), 30)
            await client.stub(WordService).add("after")
            return await client.stub(WordService).all()

    assert simulate(scenario, seed=SEED, conditions=apart(200)) == ["before", "after"]


def test_a_call_outlasts_a_long_election():
    async def scenario(simulation):
        cluster = Cluster(simulation, protocol=Options(election_ticks=600))
        leader = await asyncio.wait_for(cluster.leader(), 60)
        await asyncio.sleep(4)  # until every member has heard from the leader
        await simulation.crash(leader)
        await asyncio.sleep(1)
        survivors = [address(name) for name in NAMES if name != leader]
        async with rpcfw.connect(*survivors, timeout_s=40) as client:
            await client.stub(WordService).add("late")
            return await client.stub(WordService).all()

    assert simulate(scenario, seed=SEED) == ["late"]


def test_a_replicated_service_commits_if_connecting_takes_more_than_a_second():
    async def scenario(simulation):
        start_tallies(simulation, election_ticks=300)
        await asyncio.sleep(20)
        options = rpcfw.ConnectionOptions(attempt_s=5)
        async with rpcfw.connect(*URLS, options=options, timeout_s=30) as client:
            return await client.stub(Tally).add()

    assert simulate(scenario, seed=SEED, conditions=apart(600)) == 1


@pytest.mark.parametrize(
    ("election_ticks", "raft_scale", "service_scale"), [(10, 1, 1), (30, 2, 1), (240, 16, 2.4)]
)
def test_connection_timeouts_only_scale_upward(election_ticks, raft_scale, service_scale):
    timeouts = set()

    def connect(*addresses, options, **settings):
        timeouts.add((options.attempt_s, options.keepalive_timeout_s))
        return rpcfw.connect(*addresses, options=options, **settings)

    async def scenario(simulation):
        start_tallies(simulation, election_ticks, connect)
        await asyncio.sleep(election_ticks / 10)

    simulate(scenario, seed=SEED)
    assert timeouts == {(0.3 * raft_scale, 0.5 * raft_scale), (service_scale, service_scale)}


def test_a_long_election_timeout_does_not_delay_a_call_that_was_forwarded_to_a_dead_leader():
    async def scenario(simulation):
        start_tallies(simulation, election_ticks=100)
        leader = await leader_among(URLS)
        async with rpcfw.connect(URLS[leader - 1]) as client:
            tally = client.stub(Tally)
            await tally.add()
            await simulation.crash(NAMES[leader])
            began = simulation.elapsed_s
            assert await tally.add() == 2
            return simulation.elapsed_s - began

    assert simulate(scenario, seed=SEED) < 5
