"""Weighted random load balancing."""

import random
from collections.abc import Sequence

from rpcfw._core.call import Call
from rpcfw._core.runtime.rng import new_rng
from rpcfw.balancer.policy import Node, pick_weighted


class WeightedRandom:
    """A stateless load balancer that picks a random node in proportion to its weight.

    If all weights are 0, all nodes are equally likely.

    Args:
        rng: The random number generator.

    Example:
        ```python
        rpcfw.connect(*urls, balancer=WeightedRandom())
        ```
    """

    def __init__(self, *, rng: random.Random | None = None) -> None:
        self._random = (rng or new_rng()).random

    def pick(self, nodes: Sequence[Node], call: Call) -> Node:
        """Return a random node. Weights are read on each call, because they increase during warm-up."""
        return pick_weighted(nodes, self._random)
