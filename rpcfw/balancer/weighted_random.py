"""WeightedRandom: a random node, in proportion to the weights."""

from __future__ import annotations

import random
from collections.abc import Sequence

from rpcfw._core.call import Call
from rpcfw._core.runtime.rng import new_rng
from rpcfw.balancer.policy import Node, pick_weighted


class WeightedRandom:
    """Picks a random node, in proportion to the weights; all are equal when all weights are 0. Keeps no state.

    Args:
        rng: source of randomness.
    """

    def __init__(self, *, rng: random.Random | None = None) -> None:
        self._random = (rng or new_rng()).random

    def pick(self, nodes: Sequence[Node], call: Call) -> Node:
        """A random node. Weights are read each time, since they grow while nodes warm up."""
        return pick_weighted(nodes, self._random)
