"""Applies weight rules by passing nodes with different weights to the balancer. The nodes are not modified."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

from rpcfw._core.call import Call
from rpcfw._core.endpoint import Endpoint
from rpcfw.balancer import Balancer, Node, PowerOfTwo, RoundRobin, WeightedRandom
from rpcfw.router.derived import Derived


@dataclasses.dataclass(frozen=True)
class _View:
    """A node whose endpoint has the weight from a rule."""

    node: Node
    endpoint: Endpoint = dataclasses.field(compare=False)

    @property
    def weight(self) -> float:
        registered = self.node.endpoint.weight
        warmth = self.node.weight / registered if registered else 1.0
        return self.endpoint.weight * warmth

    def __getattr__(self, name: str) -> Any:
        return getattr(self.node, name)


class WeightRule:
    """A balancer that replaces the weights of some nodes, by address, and delegates to another balancer."""

    def __init__(self, weights: Mapping[str, int], balancer: Balancer) -> None:
        self._weights = weights
        # These two balancers do not divide calls in proportion to the weights.
        self._balancer = WeightedRandom() if type(balancer) in (PowerOfTwo, RoundRobin) else balancer
        self._unweighted = balancer
        self._views = Derived(self._with_weights)

    def pick(self, nodes: Sequence[Node], call: Call) -> Node:
        """Return the node that the balancer picks, given the new weights."""
        views = self._views.of(nodes)
        if not views:
            return self._unweighted.pick(nodes, call)
        picked = self._balancer.pick(views, call)
        return picked.node if isinstance(picked, _View) else picked

    def _with_weights(self, nodes: Sequence[Node]) -> Sequence[Any]:
        """Return the nodes with their new weights, or an empty list if no rule applies to them."""
        views: list[Any] = list(nodes)
        for index, node in enumerate(nodes):
            if weight := self._weights.get(node.endpoint.address):
                views[index] = _View(node, dataclasses.replace(node.endpoint, weight=weight))
        return views if any(isinstance(view, _View) for view in views) else []
