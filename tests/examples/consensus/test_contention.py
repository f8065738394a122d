"""The workload of `make faults-consensus` contends, causes unknown outcomes and detects stale reads."""

import asyncio
import itertools
import random

import pytest

from examples.consensus.store.client import Store
from rpcfw.raft import Member
from rpcfw.testing import History, simulate
from rpcfw.testing._checkers import linearizability
from tests.examples.consensus.store_cluster import SERVERS, connect, leader_of
from tests.faults.consensus import connect_to_member
from tests.faults.consensus_server import read_without_waiting
from tests.faults.contention import Contention, count_contended


def run(pauses_leader):
    async def scenario(simulation):
        load = Contention(SERVERS, Store.connect, connect_to_member, random.Random(1))
        async with connect(simulation) as store:
            running = asyncio.create_task(load.run())
            await load.progress(30)
            if pauses_leader:
                leader = simulation.hosts[await leader_of(store)]
                leader.pause()
                await asyncio.sleep(0.5)
                leader.resume()
            await load.progress(30)
            load.stop()
            await running
            return await load.check()

    return simulate(scenario)


def test_a_run_with_a_paused_leader_passes():
    report = run(pauses_leader=True)
    assert report.problems == []
    assert report.unknown > 0
    assert report.contended > report.operations / 2


def test_stale_reads_and_a_run_without_unknown_outcomes_are_reported(monkeypatch):
    monkeypatch.setattr(Member, "read", read_without_waiting)
    monkeypatch.setattr(linearizability, "_EXPLAIN_STEPS", 1000)  # minimizing counterexamples is slow
    report = run(pauses_leader=False)
    assert report.violations > 0
    assert "no order explains" in report.problems[0]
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
