"""ShortestResponse: the node that is expected to answer first, by mean latency and calls in progress.

Dubbo's ``shortestresponse``: the mean of successful calls in a sliding window (30 s) times calls in progress. Weights
decide among equals.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence

from rpcfw._core.call import Call
from rpcfw._core.runtime.rng import new_rng
from rpcfw.balancer.policy import UNKNOWN_S, Node, loop_time, pick_weighted

REFRESH_S = 0.1
"""How long a mean is used before it is computed again."""


class ShortestResponse:
    """Picks the node with the lowest mean latency x (calls in progress + 1) / share of successful calls.

    A node without a call in the window gets one at once, and no second one while others answer. So a slow node is tried
    again after its slow calls have left the window. Picks at random among equals, in proportion to their weights; a
    node of weight 0 gets no calls. Looks at every node. When there are many clients use `PowerOfTwo`: here all of them
    would pick the same node.

    Args:
        rng: source of randomness.
        clock: returns seconds, and never goes back; by default the running loop's.
    """

    def __init__(self, *, rng: random.Random | None = None, clock: Callable[[], float] | None = None) -> None:
        self._random = (rng or new_rng()).random
        self._clock = clock or loop_time
        self._means: dict[Node, float] = {}
        self._refresh_at = -math.inf

    def pick(self, nodes: Sequence[Node], call: Call) -> Node:
        """The node that is expected to answer first."""
        if len(nodes) == 1:
            return nodes[0]
        now = self._clock()
        means = self._means
        if now >= self._refresh_at:
            means.clear()
            self._refresh_at = now + REFRESH_S
        shortest = math.inf
        equals: list[Node] = []
        for node in nodes:
            if node.weight <= 0:
                continue
            mean_s = means.get(node)
            if mean_s is None:
                mean_s = means[node] = _mean_s(node, now)
            in_flight = node.in_flight
            if mean_s or not in_flight:
                expected_s = mean_s * (in_flight + 1)
            else:
                expected_s = UNKNOWN_S * (in_flight + 1)
            if expected_s < shortest:
                shortest, equals = expected_s, [node]
            elif expected_s == shortest:
                equals.append(node)
        if len(equals) == 1:
            return equals[0]
        return pick_weighted(equals or nodes, self._random)


def _mean_s(node: Node, now: float) -> float:
    """The mean time to a success, with the failures before it; 0 when nothing is known."""
    successes, failures, mean_s = node.statistics.window(now)
    if successes:
        return mean_s * (successes + failures) / successes
    return UNKNOWN_S if failures else 0.0
