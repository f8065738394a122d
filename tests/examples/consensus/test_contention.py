"""The workload of `make faults-consensus` contends, causes unknown outcomes and detects stale reads."""

import asyncio
import itertools
import random

import pytest

from rpcfw.raft import Member
from rpcfw.testing import History, simulate
from rpcfw.testing._checkers import linearizability
from tests.examples.consensus.store_cluster import NAMES, SERVERS, connect, leader_of
from tests.faults.consensus import workload
from tests.faults.consensus_server import read_without_waiting
from tests.faults.contention import count_contended


def run(fault, seed=0):
    async def scenario(simulation):
        load = workload(SERVERS, False, random.Random(seed))
        async with connect(simulation) as store:
            running = asyncio.create_task(load.run())
            await load.progress(30)
            await fault(simulation, await leader_of(store))
            await load.progress(30)
            load.stop()
            await running
            return await load.check()

    return simulate(scenario, seed=seed)


async def pause(simulation, leader):
    simulation.hosts[leader].pause()
    await asyncio.sleep(0.5)
    simulation.hosts[leader].resume()


async def isolate_follower(simulation, leader):
    follower = next(name for name in NAMES if name != leader)
    simulation.partition(follower, [name for name in NAMES if name != follower])
    await asyncio.sleep(0.15)


@pytest.mark.slow
def test_a_run_with_a_paused_leader_passes():
    report = run(pause)
    assert report.problems == []
    assert report.unknown > 0
    assert report.contended > report.operations / 2


@pytest.mark.slow
def test_stale_reads_and_a_run_without_unknown_outcomes_are_reported(monkeypatch):
    monkeypatch.setattr(Member, "read", read_without_waiting)
    monkeypatch.setattr(linearizability, "_EXPLAIN_STEPS", 1000)  # minimizing counterexamples is slow
    report = run(isolate_follower)
    assert report.violations > 0
    # If the final reads also reach the isolated follower, lost writes are reported first.
    assert any("no order explains" in problem for problem in report.problems)
    assert "no write had an unknown outcome" in report.problems[-1]


@pytest.mark.parametrize(
    ("op", "key", "overlaps", "count"),
    [("put", "a", True, 2), ("get", "a", True, 0), ("put", "b", True, 0), ("put", "a", False, 0)],
)
def test_only_an_overlap_with_a_write_to_the_same_key_is_contention(op, key, overlaps, count):
    history = History(itertools.count().__next__)
    first = history.begin("c1", "get", "a")
    if not overlaps:
        first.ok()
    history.begin("c2", op, key).ok()
    if overlaps:
        first.ok()
    assert count_contended(history) == count
