"""Balancers that a client has told to start at a random place."""

import random
from collections import Counter

import pytest

from rpcfw.balancer import LeastLoaded, PowerOfTwo, RoundRobin, SmoothWeighted
from rpcfw.testing import simulate
from tests.balancer.nodes import PLAIN, Clock, FakeNode, fleet, tally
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


@pytest.mark.parametrize("policy", [RoundRobin, SmoothWeighted])
def test_a_rotation_starts_at_random_if_all_weights_are_0(policy):
    assert_shares(Counter(sequences(policy, fleet(0, 0, 0), 1, clients=150)), {"a": 1, "b": 1, "c": 1})


def test_nodes_of_weight_0_do_not_pass_their_first_picks_to_a_neighbour():
    counts = Counter(sequences(RoundRobin, fleet(0, 0, 0, 0, 100, 100), 1, clients=300))
    assert_shares(counts, {"e": 1, "f": 1})


def test_a_weighted_rotation_does_not_start_again_when_a_node_joins():
    async def scenario(_):
        balancer, nodes = SmoothWeighted(), fleet(500, 100, 100)
        balancer.start_at_random()
        # Each call has a new list, with a new node that takes no turns.
        return "".join(balancer.pick([*nodes, FakeNode("new", 0)], PLAIN).name for _ in range(70))

    assert simulate(scenario, 1) in "aabacaa" * 11


@pytest.mark.parametrize("used", ["in flight", "finished"])
def test_least_loaded_compares_loads_once_it_has_called_a_node(used):
    heavy, _ = nodes = fleet(100, 50)
    if used == "finished":
        heavy.statistics.succeeded(1.0, 0.001)
    else:
        heavy.in_flight = 5
    balancer = LeastLoaded(rng=random.Random(1))
    balancer.start_at_random()
    assert tally(balancer, nodes, 50) == {"a" if used == "finished" else "b": 50}


def measured(clock, *weights):
    """Return nodes that have just replied, the later ones more slowly."""
    nodes = fleet(*weights)
    for rank, node in enumerate(nodes):
        node.statistics.succeeded(clock.now, 0.001 * 100**rank)
    return nodes


def test_power_of_two_follows_the_weights_once_all_latencies_are_old():
    clock = Clock()
    nodes = measured(clock, 10, 80, 10)
    balancer = PowerOfTwo(rng=random.Random(1), clock=clock)
    balancer.start_at_random()
    counts = Counter()
    for _ in range(600):
        clock.now += 4
        node = balancer.pick(nodes, PLAIN)
        node.statistics.succeeded(clock.now, 0.001)
        counts[node.name] += 1
    assert_shares(counts, {"a": 10, "b": 80, "c": 10})


def test_power_of_two_follows_the_latencies_while_they_are_recent():
    clock = Clock()
    _, slow = nodes = measured(clock, 50, 100)
    clock.now += 1
    slow.statistics.succeeded(clock.now, 0.1)
    balancer = PowerOfTwo(rng=random.Random(1), clock=clock)
    balancer.start_at_random()
    assert tally(balancer, nodes, 100) == {"a": 100}


def test_a_probe_goes_to_a_new_node_and_not_to_one_with_a_recent_latency():
    clock = Clock()
    nodes = [*measured(clock, 100), FakeNode("new")]
    balancer = PowerOfTwo(rng=random.Random(1), clock=clock)
    balancer.start_at_random()
    assert tally(balancer, nodes, 100) == {"new": 100}
