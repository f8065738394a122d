"""How a node's calls went: latency that rises at once and falls slowly, and a window that forgets."""

from __future__ import annotations

import copy
import math
import random
from collections.abc import Callable

import pytest

from rpcfw._core import speedups as core
from rpcfw.balancer import Statistics
from tests.balancer.nodes import FakeNode


def figures(statistics: Statistics) -> object:
    """All that is known of a node's calls."""
    return statistics.__getstate__()


def test_a_slow_call_shows_at_once_and_fast_ones_pull_it_down_over_the_decay() -> None:
    statistics = Statistics(decay_s=10.0)
    statistics.succeeded(100.0, 0.01)
    statistics.succeeded(100.0, 1.0)
    assert statistics.latency_s(100.0) == 1.0
    statistics.succeeded(110.0, 0.01)
    assert statistics.latency_s(110.0) == pytest.approx(0.01 + 0.99 * math.exp(-1.0))


def test_failing_fast_keeps_the_latency_from_fading() -> None:
    statistics = Statistics(decay_s=1.0)
    statistics.succeeded(100.0, 0.5)
    for second in range(1, 20):
        statistics.failed(100.0 + second, 0.001)
        assert statistics.latency_s(100.0 + second) == 0.5


def test_the_latency_fades_while_nothing_is_observed() -> None:
    statistics = Statistics(decay_s=10.0)
    assert statistics.latency_s(100.0) == 0.0
    statistics.succeeded(100.0, 1.0)
    assert statistics.latency_s(120.0) == pytest.approx(math.exp(-2.0))


def test_the_window_holds_the_last_thirty_seconds() -> None:
    statistics = Statistics()
    statistics.succeeded(100.0, 0.2)
    statistics.succeeded(115.0, 0.4)
    statistics.failed(115.0, 9.0)
    assert statistics.window(116.0)[:2] == (2, 1)
    assert statistics.window(116.0)[2] == pytest.approx(0.3)
    assert statistics.window(131.0)[:2] == (1, 1)
    assert statistics.window(131.0)[2] == pytest.approx(0.4)
    assert statistics.window(150.0) == (0, 0, 0.0)


@pytest.mark.parametrize("now", [0.0, 1.0, 20.0, 1000.0])
def test_expired_samples_do_not_return(now: float) -> None:
    """A loop's clock may have just begun."""
    statistics = Statistics()
    statistics.succeeded(now, 0.2)
    statistics.failed(now, 0.2)
    statistics.in_flight = 3
    statistics.forget()
    assert statistics.window(now) == (0, 0, 0.0)
    assert statistics.latency_s(now) == 0.0
    assert statistics.consecutive_failures == 0
    assert statistics.in_flight == 3


def test_failures_in_a_row_end_with_a_success() -> None:
    statistics = Statistics()
    statistics.failed(1.0, 0.1)
    statistics.failed(1.0, 0.1)
    assert statistics.consecutive_failures == 2
    statistics.succeeded(1.0, 0.1)
    assert statistics.consecutive_failures == 0
    assert (statistics.successes, statistics.failures) == (1, 2)


def test_failing_fast_makes_no_node_look_fast_and_failing_slowly_makes_it_slow() -> None:
    statistics = Statistics()
    statistics.succeeded(100.0, 0.5)
    statistics.failed(105.0, 0.001)
    assert statistics.latency_s(105.0) == 0.5, "nor does it fade while a node fails"
    statistics.failed(105.0, 2.0)
    assert statistics.latency_s(105.0) == 2.0


@pytest.mark.parametrize("copied", [copy.copy, copy.deepcopy])
def test_a_copy_keeps_the_figures_of_its_time(copied: Callable[[Statistics], Statistics]) -> None:
    statistics = Statistics()
    statistics.succeeded(1.0, 0.5)
    before = copied(statistics)
    statistics.succeeded(2.0, 0.5)
    assert (before.successes, before.total_s, before.latency_s(1.0)) == (1, 0.5, 0.5)


def test_calls_are_counted_alike_wherever_they_end() -> None:
    rng, now = random.Random(7), 0.0
    one, two = Statistics(decay_s=2.0), Statistics(decay_s=2.0)
    for _ in range(3_000):
        now += rng.choice([0.0, 0.001, 0.2])
        latency_s = rng.choice([0.0, 0.001, rng.random()])
        for statistics in (one, two):
            statistics.in_flight += 1
        if rng.random() < 0.1:
            for statistics in (one, two):
                statistics.in_flight -= 1
                statistics.failed(now, latency_s)
        else:
            core.record_success(one, now, latency_s)
            core.plain.record_success(two, now, latency_s)
        assert figures(one) == figures(two)
        assert one.window(now) == two.window(now)


def test_nodes_are_compared_alike_by_both_cores() -> None:
    rng, nodes = random.Random(7), (FakeNode("a"), FakeNode("b"))
    picked = set()
    for _ in range(5_000):
        for node in nodes:
            node.weight, node.in_flight = rng.choice([100, 100, 100, 50, 0]), rng.randrange(5)
            node.statistics.peak_s = rng.choice([0.0, 0.001, rng.random()])
            node.statistics.consecutive_failures = rng.choice([0, 0, 0, 1])
            node.statistics.seen_at = rng.choice([1.0, 1.004, 1.005, 2.0, -math.inf])
        pair = (*nodes, nodes[0].statistics, nodes[1].statistics)
        better = core.better_of(pair, 0.005)
        assert better is core.plain.better_of(pair, 0.005)
        picked.add(better)
    assert picked == {*nodes, None}


def test_loads_are_calculated_alike_by_both_cores() -> None:
    rng, node = random.Random(7), FakeNode("a")
    statistics = node.statistics
    for _ in range(5_000):
        node.weight, node.in_flight = rng.choice([100, 7, 0]), rng.randrange(3)
        statistics.peak_s, statistics.decay_s = rng.choice([0.0, 0.001, rng.random()]), rng.choice([1.0, 0.3])
        statistics.consecutive_failures = rng.choice([0, 0, 1, 10, 11, 5_000])
        statistics.seen_at, statistics.picked_at = rng.choices([1.0, 1.5, 2.0, -math.inf], k=2)
        now = rng.choice([2.0, 2.0 + rng.random(), 5_000.0])
        assert core.load_of(node, now, 9.0) == core.plain.load_of(node, now, 9.0)


@pytest.mark.parametrize("count", [1, 2, 17, 100])
def test_pairs_are_drawn_alike_by_both_cores(count: int) -> None:
    rng, nodes = random.Random(7), [FakeNode(str(index)) for index in range(count)]
    for drawn in (0, 2**30 - 1, *(rng.getrandbits(30) for _ in range(500))):
        assert core.pair_of(nodes, drawn) == core.plain.pair_of(nodes, drawn)
    with pytest.raises(IndexError):
        core.pair_of([], 0)


def test_raising_the_latency_never_lowers_it() -> None:
    statistics = Statistics()
    statistics.succeeded(100.0, 0.5)
    statistics.raise_latency(100.0, 0.1)
    assert statistics.latency_s(100.0) == 0.5
    statistics.raise_latency(105.0, 0.1)
    assert statistics.latency_s(105.0) == 0.1


def test_forgetting_empties_the_whole_window() -> None:
    statistics = Statistics()
    for now in (100.0, 110.0, 120.0):
        statistics.succeeded(now, 0.5)
        statistics.failed(now, 0.5)
    statistics.forget()
    assert statistics.window(120.0) == (0, 0, 0.0)
