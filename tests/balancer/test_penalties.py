"""A node that does not serve its calls counts as busy, until time or successes clear its penalty."""

import asyncio
import math
import random

import pytest

from rpcfw.balancer import LeastInFlight, LeastLoaded, Statistics
from rpcfw.testing import simulate
from tests.balancer.nodes import fleet, tally

NOW = 1000.0


def penalized(calls, allowance=0.0):
    statistics = Statistics()
    for _ in range(7):
        statistics.succeeded(NOW, 0.001)
    for _ in range(calls):
        statistics.penalize(NOW, allowance)
    return statistics


@pytest.mark.parametrize(
    ("calls", "allowance", "penalty"),
    [(0, 0, 1), (1, 0, 2), (3, 0, 8), (2, 3, 1), (5, 3, 4), (50, 0, 1024), (50, 3, 1024)],
)
def test_each_unserved_call_beyond_the_allowance_doubles_the_penalty(calls, allowance, penalty):
    statistics = penalized(calls, allowance)
    assert [statistics.penalty(NOW), statistics.penalty(NOW)] == [penalty, penalty]


def test_the_penalty_fades_with_time_and_then_ends():
    statistics = penalized(4)
    assert statistics.penalty(NOW + 10) == pytest.approx(2 ** (4 / math.e))
    statistics.penalty(NOW + 60)
    assert statistics.unserved == 0


def test_the_penalty_fades_with_later_successes():
    statistics = penalized(4)
    for _ in range(10):
        statistics.succeeded(NOW, 0.001)
    assert statistics.penalty(NOW) == pytest.approx(2 ** (4 * 0.95**10))


@pytest.mark.parametrize("policy", [LeastInFlight, LeastLoaded])
@pytest.mark.parametrize(("in_flight", "picked"), [(6, "b"), (8, "a")])
def test_an_idle_node_with_a_penalty_of_eight_is_as_busy_as_one_with_seven_calls(policy, in_flight, picked):
    async def scenario(_):
        rejecting, busy = nodes = fleet(100, 100)
        for _ in range(3):
            rejecting.statistics.penalize(asyncio.get_running_loop().time())
        busy.in_flight = in_flight
        return tally(policy(rng=random.Random(1)), nodes, 20)

    assert simulate(scenario, 1) == {picked: 20}
