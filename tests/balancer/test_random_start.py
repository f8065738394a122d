"""Balancers that a client has told to start at a random place."""

import random
from collections import Counter

import pytest

from rpcfw.balancer import LeastLoaded, PowerOfTwo, RoundRobin, SmoothWeighted
from rpcfw.testing import simulate
from tests.balancer.nodes import PLAIN, Clock, fleet, tally
from tests.client.cluster.simulated import assert_shares


def sequences(policy, nodes, length, clients):
    async def scenario(simulation):
        balancers = [policy() for _ in range(clients)]
        for balancer in balancers:
            balancer.start_at_random()
        return ["".join(balancer.pick(nodes, PLAIN).name for _ in range(length)) for balancer in balancers]

    return simulate(scenario, 1)


@pytest.mark.parametrize(("policy", "cycle"), [(RoundRobin, "abd"), (SmoothWeighted, "aabadaa")])
def test_only_the_start_of_a_rotation_is_random(policy, cycle):
    found = sequences(policy, fleet(500, 100, 0, 100), 30, clients=100)
    assert set(found) == {(cycle * 20)[start : start + 30] for start in range(len(cycle))}


@pytest.mark.parametrize("policy", [SmoothWeighted, PowerOfTwo, LeastLoaded])
@pytest.mark.parametrize("weights", [(100, 100, 1), (10, 10, 80), (9973, 3001, 0, 1009)])
def test_first_picks_follow_the_weights(policy, weights):
    nodes = fleet(*weights)
    counts = Counter(sequences(policy, nodes, 1, clients=1000))
    assert_shares(counts, {node.name: node.weight for node in nodes})


@pytest.mark.parametrize(("failures", "share"), [(0, 0.05), (1, 1)])
def test_a_light_node_is_rarely_probed_unless_the_other_fails(failures, share):
    clock = Clock()
    heavy, _ = nodes = fleet(100, 5)
    heavy.statistics.succeeded(clock.now, 0.001)
    heavy.statistics.consecutive_failures = failures
    balancer = PowerOfTwo(rng=random.Random(1), clock=clock)
    balancer.start_at_random()
    assert_shares(tally(balancer, nodes, 1000), {"a": 1 - share, "b": share})


def test_a_first_pick_avoids_a_server_that_reports_load():
    nodes = fleet(100, 100, 100, 100)
    for node, report in zip(
        nodes, [{"running": 9}, {"lag_s": 0.5}, {"running": 0}, {"running": 0}], strict=True
    ):
        node.reported = report
    assert_shares(Counter(sequences(LeastLoaded, nodes, 1, clients=600)), {"a": 2, "b": 0, "c": 5, "d": 5})
