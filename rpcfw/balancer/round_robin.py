"""RoundRobin: the available nodes in turn.

The next node is the one with the fewest turns so far. While calls come with the same nodes, that is simply the next
position in a list. Retries and routers leave some nodes out, so positions would mean other nodes there.
"""

from __future__ import annotations

from collections.abc import Sequence

from rpcfw._core.call import Call
from rpcfw.balancer.policy import Node

_MAX_SERVICES = 1024
_PATIENCE = 8
"""Picks from the same nodes before positions are used instead of counts, and other nodes are forgotten."""
_ARREARS = 4
"""The most turns that a node can catch up on after it was left out."""


class RoundRobin:
    """Picks each node in turn. When none is available it still picks the next, which may have recovered.

    Nodes get equal shares even if some calls may use only some of them, as after a refusal. Turns are counted for each
    service: otherwise two services that are always called one after the other would each use only every second node.
    Weights do not matter, except that a node of weight 0 gets no calls.
    """

    def __init__(self) -> None:
        self._services: dict[str, _Rotation] = {}

    def pick(self, nodes: Sequence[Node], call: Call) -> Node:
        """The next node in turn that is available."""
        turns = self._services.get(call.method.service)
        if turns is None:
            if len(self._services) >= _MAX_SERVICES:
                self._services.clear()
            turns = self._services[call.method.service] = _Rotation()
        if nodes is turns.nodes:
            position = turns.position
            node = turns.order[position]
            turns.position = position + 1 or turns.begin_round()
            if node.available and node.weight > 0:
                return node
            return turns.pass_over()
        return turns.pick(nodes)


class _Rotation:
    """The turns of each node, for one service.

    Attributes:
        nodes: the sequence that was given several times in a row; empty after any other one.
        order: the same nodes, in the order of their turns.
        position: of the next node, counted from the end, so that 0 ends the round.
        rounds: number of complete rounds.
    """

    __slots__ = ("_counts", "_offered", "_times", "nodes", "order", "position", "rounds")

    def __init__(self) -> None:
        self.nodes: Sequence[Node] = ()
        self.order: list[Node] = []
        self.position = self.rounds = 0
        self._counts: dict[Node, int] = {}
        self._offered: Sequence[Node] = ()
        self._times = 0  # in a row

    def begin_round(self) -> int:
        """Begin a new round; returns the position of the first node."""
        self.rounds += 1
        return -len(self.order)

    def pass_over(self) -> Node:
        """The next available node by position; without any, the one with the fewest turns."""
        for _ in self.order:
            node = self.order[self.position]
            self.position = self.position + 1 or self.begin_round()
            if node.available and node.weight > 0:
                return node
        return self.pick(self.nodes)

    def pick(self, nodes: Sequence[Node]) -> Node:
        """The available node with the fewest turns. Looks at every node."""
        self._settle()
        counts = self._counts
        had = [counts.get(node, -1) for node in nodes]
        most, fewest = max(had), min(had)
        if fewest < most - _ARREARS or fewest < 0:
            had = [max(turns, most - _ARREARS) if turns >= 0 else max(most, 0) for turns in had]
            counts.update(zip(nodes, had, strict=True))
            fewest = min(had)
        picked = nodes[had.index(fewest)]
        if not picked.available or picked.weight <= 0:
            usable = [node for node in nodes if node.available]
            others = [node for node in usable if node.weight > 0]
            picked = min(others or usable or nodes, key=counts.__getitem__)
        counts[picked] += 1
        self._times = self._times + 1 if nodes is self._offered else 1
        self._offered = nodes
        if self._times >= _PATIENCE or len(counts) > 2 * len(nodes) + _PATIENCE:
            self._counts = {node: counts[node] for node in nodes}
        if self._times >= _PATIENCE:
            self.nodes, self.order = nodes, sorted(nodes, key=counts.__getitem__)
            self.position = -len(nodes)
        return picked

    def _settle(self) -> None:
        """Turn positions back into counts."""
        if self.order:
            full = max(self._counts.values()) + self.rounds
            for index, node in enumerate(self.order):
                self._counts[node] = full + (index < self.position + len(self.order))
            self.nodes, self.order, self.position, self.rounds, self._times = (), [], 0, 0, 0
