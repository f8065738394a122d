"""Power of two choices with slow, stalled, failing and new nodes."""

from __future__ import annotations

import random
from collections import Counter, deque

import pytest

from benchmarks.balancers import POLICIES, Setting, simulate, table
from rpcfw.balancer import PowerOfTwo
from tests.balancer.nodes import OTHER, PLAIN, Clock, FakeNode, fleet, tally

SEED = 20261


def seen(clock: Clock, *latencies_s: float) -> list[FakeNode]:
    nodes = fleet(*[100] * len(latencies_s))
    for node, latency_s in zip(nodes, latencies_s, strict=True):
        node.statistics.succeeded(clock.now, latency_s)
    return nodes


def new(clock: Clock, **options: float) -> PowerOfTwo:
    return PowerOfTwo(rng=random.Random(1), clock=clock, **options)


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_p99_beats_round_robin_with_one_slow_node_of_five(seed: int) -> None:
    setting = Setting(calls=6_000, seed=seed)
    turns, two = (simulate(name, POLICIES[name], setting) for name in ("round robin", "power of two"))
    print(f"seed {seed}\n{table([turns, two])}")
    assert two.p99_ms < turns.p99_ms / 3
    assert two.p50_ms <= turns.p50_ms
    assert two.shares[-1] < 0.05
    assert max(two.shares[:-1]) < 1.3 * min(two.shares[:-1])  # the fast ones are used alike


def test_the_faster_one_is_picked() -> None:
    nodes = seen(clock := Clock(), 0.01, 0.1)
    assert tally(new(clock), nodes, 100) == {"a": 100}


def test_calls_in_progress_outweigh_latency() -> None:
    nodes = seen(clock := Clock(), 0.01, 0.1)
    balancer = new(clock)
    nodes[0].in_flight = 20  # a stalled node sends no replies, so its latency does not rise
    assert tally(balancer, nodes, 100) == {"b": 100}


def shares_under_load(nodes: list[FakeNode], *, new_lists: bool = False) -> list[float]:
    """Keep 200 calls of equal duration in progress, and return each node's share."""
    clock = Clock()
    balancer = new(clock)
    running: deque[FakeNode] = deque()
    counts: Counter[FakeNode] = Counter()
    for _ in range(4_000):
        clock.now += 0.00005
        node = balancer.pick(list(nodes) if new_lists else nodes, PLAIN)
        node.in_flight += 1
        counts[node] += 1
        running.append(node)
        if len(running) > 200:
            finished = running.popleft()
            finished.in_flight -= 1
            finished.statistics.succeeded(clock.now, 0.01)
    return [counts[node] / 4_000 for node in nodes]


@pytest.mark.parametrize("new_lists", [False, True])
@pytest.mark.parametrize(
    "weights",
    [
        (360, 10, 10, 10, 10),
        (10, 10, 360, 10, 10),
        (0, 300, 0, 100),
        (100, 200, 300, 400),
        (2000, *[100] * 20),
    ],
)
def test_busy_nodes_get_shares_in_proportion_to_their_weights(weights, new_lists) -> None:
    expected = [weight / sum(weights) for weight in weights]
    assert shares_under_load(fleet(*weights), new_lists=new_lists) == pytest.approx(expected, abs=0.04)


def test_light_nodes_do_not_outvote_a_heavy_one_between_single_calls() -> None:
    clock = Clock()
    nodes = fleet(360, 10, 10, 10, 10)
    for node in nodes:
        node.statistics.succeeded(clock.now, 0.01)
    balancer = new(clock)
    assert sum(balancer.pick(nodes, PLAIN) is nodes[0] for _ in range(1_000)) >= 900


def test_two_slow_heavy_nodes_are_compared_with_the_light_ones() -> None:
    clock = Clock()
    nodes = fleet(400, 400, 100, 100, 100, 100)
    for node in nodes:
        node.statistics.succeeded(clock.now, 0.2 if node.weight == 400 else 0.01)
    balancer = new(clock)
    assert sum(balancer.pick(nodes, PLAIN).weight == 400 for _ in range(2_000)) < 2_000 * 0.17


def test_the_weights_of_alternating_services_are_read_once(monkeypatch) -> None:
    scans = []
    monkeypatch.setattr("rpcfw.balancer.power_of_two._weigh", scans.append)
    clock = Clock()
    balancer, services = new(clock), [fleet(100, 100, 100) for _ in range(5)]
    for number in range(2_000):
        balancer.pick(services[number // 2 % 5], PLAIN)
    assert len(scans) == 5


def test_a_heavy_node_that_fails_is_still_avoided() -> None:
    clock = Clock()
    nodes = fleet(360, 10, 10, 10, 10)
    for node in nodes:
        node.statistics.succeeded(clock.now, 0.01)
    nodes[0].statistics.consecutive_failures = 10
    balancer = new(clock)
    assert {balancer.pick(nodes, PLAIN) for _ in range(1_000)} == set(nodes[1:])


def test_twice_the_weight_offsets_twice_the_latency() -> None:
    nodes = seen(clock := Clock(), 0.015, 0.01)
    balancer = new(clock)
    nodes[0].weight = 200
    assert tally(balancer, nodes, 100) == {"a": 100}


def test_a_node_left_out_for_three_seconds_is_picked_once() -> None:
    nodes = seen(clock := Clock(), 0.01, 1.0)
    balancer = new(clock)
    picks = []  # by its latency alone it would be due after 4.6 s
    for _ in range(700):  # 7 s
        clock.now += 0.01
        picks.append(node := balancer.pick(nodes, PLAIN))
        node.statistics.succeeded(clock.now, 0.01 if node is nodes[0] else 1.0)
    times = [index for index, node in enumerate(picks) if node is nodes[1]]
    assert times == [pytest.approx(300, abs=1), pytest.approx(600, abs=2)]


def test_a_node_that_answers_nothing_is_tried_once_in_three_seconds() -> None:
    nodes = seen(clock := Clock(), 0.01, 0.01)
    balancer, picks = new(clock), 0
    for _ in range(3_000):  # 30 s
        clock.now += 0.01
        if balancer.pick(nodes, PLAIN) is nodes[0]:
            nodes[0].in_flight += 1
            picks += 1
        else:
            nodes[1].statistics.succeeded(clock.now, 0.01)
    assert 9 <= picks <= 15


def test_forced_picks_of_an_unused_node_can_be_disabled() -> None:
    nodes = seen(clock := Clock(), 0.01, 0.1)
    balancer = PowerOfTwo(rng=random.Random(1), clock=clock, force_s=1e9)
    tally(balancer, nodes, 100)
    for _ in range(100):
        clock.now += 10.0
        nodes[0].statistics.succeeded(clock.now, 0.01)
        nodes[1].statistics.succeeded(clock.now, 0.1)
        assert balancer.pick(nodes, PLAIN) is nodes[0]


def test_a_node_that_recovered_gets_its_share_again() -> None:
    nodes = seen(clock := Clock(), 0.01, 1.0)
    balancer, rng = new(clock), random.Random(2)
    late = 0
    for number in range(8_000):  # 80 s
        clock.now += 0.01
        node = balancer.pick(nodes, PLAIN)
        node.statistics.succeeded(clock.now, rng.uniform(0.005, 0.015))
        late += node is nodes[1] and number >= 6_000
    assert 500 < late < 1_500


def test_a_new_node_gets_one_call_and_no_second_before_it_has_answered() -> None:
    nodes = [*seen(clock := Clock(), 0.01, 0.01, 0.01, 0.01), FakeNode("new")]
    balancer = PowerOfTwo(rng=random.Random(1), clock=clock)
    picks = []
    for _ in range(300):  # within one turn of the loop
        picks.append(node := balancer.pick(nodes, PLAIN))
        node.statistics.in_flight += 1
    assert picks.count(nodes[-1]) == 1
    nodes[-1].in_flight = 0
    nodes[-1].statistics.succeeded(clock.now, 0.01)
    assert nodes[-1] in [balancer.pick(nodes, PLAIN) for _ in range(20)]


def test_when_all_are_new_the_first_burst_is_spread() -> None:
    nodes, balancer = fleet(*[100] * 5), PowerOfTwo(rng=random.Random(1), clock=Clock())
    for _ in range(100):
        balancer.pick(nodes, PLAIN).statistics.in_flight += 1
    assert max(node.in_flight for node in nodes) - min(node.in_flight for node in nodes) <= 4


def test_failing_fast_attracts_no_calls() -> None:
    nodes = seen(clock := Clock(), 0.05, 0.05, 0.05)
    balancer = new(clock)
    nodes[0].statistics.forget()
    failed = 0
    for _ in range(2_000):  # 2 s
        clock.now += 0.001
        node = balancer.pick(nodes, PLAIN)
        if node is nodes[0]:
            failed += 1
            node.statistics.failed(clock.now, 0.0001)
        else:
            node.statistics.succeeded(clock.now, 0.05)
    assert 1 <= failed <= 15


def test_a_rare_failure_costs_a_node_little() -> None:
    nodes = seen(clock := Clock(), 0.05, 0.05, 0.05)
    balancer, rng = new(clock), random.Random(4)
    counts = dict.fromkeys(nodes, 0)
    for _ in range(10_000):
        clock.now += 0.002
        node = balancer.pick(nodes, PLAIN)
        assert isinstance(node, FakeNode)
        counts[node] += 1
        if rng.random() < 0.01:
            node.statistics.failed(clock.now, 0.001)
        else:
            node.statistics.succeeded(clock.now, rng.uniform(0.03, 0.05))
    assert min(counts.values()) > 0.25 * 10_000


@pytest.mark.parametrize("force_s", [0.0, -1.0, float("nan")])
def test_an_invalid_forced_pick_interval_is_rejected(force_s: float) -> None:
    with pytest.raises(ValueError, match=r"force_s must be a positive number, got .+"):
        PowerOfTwo(force_s=force_s)


@pytest.mark.parametrize("count", [2, 3, 16, 17, 40])
def test_equal_nodes_are_picked_equally_often(count: int) -> None:
    nodes = seen(clock := Clock(), *[0.01] * count)
    picked = tally(new(clock), nodes, 2_000 * count)
    assert len(picked) == count
    assert all(1_800 < times < 2_200 for times in picked.values()), picked


def test_services_called_in_turn_and_changing_nodes_do_not_mix() -> None:
    clock, rng = Clock(), random.Random(SEED)
    print(f"seed {SEED}")
    balancer = new(clock)
    calls = [PLAIN, OTHER]
    fleets = [seen(clock, *[0.01] * 5), seen(clock, *[0.01] * 4)]
    for number in range(3_000):
        which = rng.randrange(2) if number % 100 < 50 else number // 50 % 2
        if number % 400 == 0:
            fleets[which] = [*fleets[which][1:], *seen(clock, 0.01)]
        nodes = fleets[which]
        assert balancer.pick(nodes, calls[which]) in nodes
        left = nodes[1:]  # simulate a retry on another node
        assert number % 7 or balancer.pick(left, calls[which]) in left


@pytest.mark.slow_cases
@pytest.mark.parametrize("rhythm", [5, 10, 52])
def test_periodic_calls_reach_all_nodes_equally(rhythm: int) -> None:
    """Every so many calls a heavy one: an order of picks that came again would give it to the same nodes for ever."""
    clock = Clock()
    nodes = seen(clock, *[0.001] * 5)
    balancer, heavy = new(clock), Counter[str]()
    for number in range(rhythm * 2_000):
        node = balancer.pick(nodes, PLAIN)
        took_s = 0.001
        if number % rhythm == 0:
            took_s = 0.05
            heavy[node.endpoint.host] += 1
        clock.now += took_s
        node.statistics.succeeded(clock.now, took_s)
    assert all(300 < times < 500 for times in heavy.values()), heavy


def test_a_node_list_filtered_for_one_call_evicts_no_cached_state() -> None:
    clock = Clock()
    balancer, nodes = new(clock), seen(clock, *[0.01] * 5)
    tally(balancer, nodes, 200)
    kept = balancer._pairs
    assert len(kept) == 20
    for _ in range(200):
        balancer.pick(nodes, PLAIN)
        balancer.pick(nodes[1:], PLAIN)
    assert balancer._pairs is kept
    tally(balancer, others := seen(clock, *[0.01] * 3), 200)
    assert {node for one, two, *_ in balancer._pairs for node in (one, two)} == set(others)


@pytest.mark.parametrize(("has_own_clock", "picked"), [(True, "a"), (False, "b")])
def test_the_clock_of_a_client_only_replaces_the_default(has_own_clock: bool, picked: str) -> None:
    clock = Clock()
    fast, _ = nodes = seen(clock, 0.001, 0.1)
    clock.now += 1
    fast.statistics.succeeded(clock.now, 0.001)
    balancer = PowerOfTwo(rng=random.Random(1), clock=clock if has_own_clock else None)
    balancer.use_clock(Clock(clock.now + 2.5))  # by this clock, the slow node is due for a forced pick
    assert tally(balancer, nodes, 1) == {picked: 1}
