"""LeastInFlight: the node with the fewest calls in progress for its weight. Also known as least connections."""

from __future__ import annotations

import random
from collections.abc import Sequence

from rpcfw._core.call import Call
from rpcfw._core.runtime.rng import new_rng
from rpcfw.balancer.policy import Node, pick_weighted


class LeastInFlight:
    """The node with the fewest calls in progress from this client, divided by its weight.

    Picks at random among equals, in proportion to their weights. Looks at every node; with hundreds of nodes
    `PowerOfTwo` is cheaper. Keeps no state.

    Args:
        rng: source of randomness.
    """

    def __init__(self, *, rng: random.Random | None = None) -> None:
        self._random = (rng or new_rng()).random

    def pick(self, nodes: Sequence[Node], call: Call) -> Node:
        """The least busy node."""
        least = float("inf")
        equals: list[Node] = []
        for node in nodes:
            weight = node.weight
            if weight <= 0:
                continue
            load = node.in_flight / weight
            if load < least:
                least, equals = load, [node]
            elif load == least:
                equals.append(node)
        if len(equals) == 1:
            return equals[0]
        if not equals:  # all weights are 0, and are ignored
            fewest = min(node.in_flight for node in nodes)
            equals = [node for node in nodes if node.in_flight == fewest]
        return pick_weighted(equals, self._random)
