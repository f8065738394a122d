"""Healthy nodes get equal shares, even if other nodes reject calls or routers filter the list."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Sequence

import pytest

from rpcfw.balancer import RoundRobin, SmoothWeighted
from tests.balancer.nodes import PLAIN, FakeNode, many
from tests.balancer.test_contract import POLICIES, Clock, Make

CALLS = 20_000
SEED = 7
UNEVEN = ("IpHash", "ConsistentHash", "ConsistentHash, floor=0", "ShortestResponse")
"""The shares of the first three are those of the keys; the last prefers whoever answered best lately."""
IN_TURN: dict[str, Make] = {
    "RoundRobin": lambda rng, clock: RoundRobin(),
    "SmoothWeighted": lambda rng, clock: SmoothWeighted(),
}


def answered(
    make: Make, nodes: Sequence[FakeNode], refusing: int, left: Callable[[int], Sequence[FakeNode]]
) -> Counter[str]:
    """Count replies per node, retrying rejected calls elsewhere. `left` is the routers' selection."""
    clock = Clock()
    balancer, answers = make(random.Random(SEED), clock), Counter[str]()
    refuse = nodes[:refusing]
    for number in range(CALLS):
        clock.now += 0.002
        candidates = left(number)
        tried: list[FakeNode] = []
        while True:
            picked = balancer.pick(candidates, PLAIN)
            assert isinstance(picked, FakeNode)
            if picked not in refuse:
                break
            tried.append(picked)  # a refusal says nothing of the latency
            candidates = [node for node in left(number) if node not in tried]
        picked.statistics.succeeded(clock.now, 0.001)
        answers[picked.name] += 1
    return answers


def assert_alike(answers: Counter[str], healthy: int) -> None:
    assert len(answers) == healthy
    mean = answers.total() / healthy
    assert all(abs(count - mean) <= 0.1 * mean for count in answers.values()), answers


@pytest.mark.long_cases
@pytest.mark.slow_cases
@pytest.mark.parametrize("policy", [name for name in POLICIES if name not in UNEVEN])
@pytest.mark.parametrize(("count", "refusing"), [(3, 1), (4, 1), (4, 2), (5, 1), (7, 3)])
def test_healthy_nodes_share_the_calls_that_others_reject(policy: str, count: int, refusing: int) -> None:
    nodes = many(count)
    answers = answered(POLICIES[policy], nodes, refusing, lambda number: nodes)
    assert_alike(answers, count - refusing)


def test_nodes_have_equal_turns_while_a_router_leaves_only_some_of_them_for_every_other_call() -> None:
    nodes = many(5)
    near = nodes[:3]  # half of the calls for three of five: all can have the same
    answers = answered(IN_TURN["RoundRobin"], nodes, 0, lambda number: near if number % 2 else nodes)
    assert_alike(answers, 5)


def test_nodes_have_equal_turns_while_rejections_and_a_router_come_together() -> None:
    nodes = many(6)
    some = [nodes[0], nodes[1], nodes[3], nodes[4]]
    answers = answered(IN_TURN["RoundRobin"], nodes, 1, lambda number: some if number % 3 == 0 else nodes)
    assert_alike(answers, 5)


@pytest.mark.parametrize("policy", IN_TURN)
def test_a_node_that_joins_gets_no_more_than_its_share(policy: str) -> None:
    nodes = many(4)
    balancer = IN_TURN[policy](random.Random(SEED), Clock())
    for _ in range(1001):
        balancer.pick(nodes, PLAIN)
    joined = [*nodes, FakeNode("joined")]
    picked = Counter(balancer.pick(joined, PLAIN).endpoint.host for _ in range(100))
    assert max(picked.values()) - min(picked.values()) <= 2, picked
