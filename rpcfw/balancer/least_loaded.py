"""Load balancing based on the load that servers report.

Heartbeats report the number of running handlers across all clients and the event loop lag, which a client cannot
measure itself. The reports are seconds old and identical for all clients, so always picking the least loaded node would
overload that node (Mitzenmacher, "How Useful Is Old Information?", 2000). Two random nodes are compared instead.
"""

import math
import random
from collections.abc import Sequence

from rpcfw._core.call import Call
from rpcfw._core.checks.arguments import check_number
from rpcfw._core.runtime.rng import new_rng
from rpcfw.balancer.policy import Node, RandomStart, break_tie, loop_time

LAG_S = 0.01


class LeastLoaded(RandomStart):
    """A load balancer that picks the less loaded of two random nodes, based on server reports.

    The load is `(running + in_flight + 1) * (1 + lag / lag_s) / weight`, where `running` and `lag` come from the
    server's heartbeats. Until both nodes have reported, only this client's calls in progress are compared. Nodes with
    weight 0 receive no calls. The balancer is stateless. A client's first call chooses among idle servers by weight.
    A node that keeps failing or rejecting calls counts as busy.

    Args:
        rng: The random number generator.
        lag_s: The event loop lag at which a node's load doubles, in seconds. Must be positive.

    Example:
        ```python
        rpcfw.connect(*urls, balancer=LeastLoaded())
        ```
    """

    def __init__(self, *, rng: random.Random | None = None, lag_s: float = LAG_S) -> None:
        check_number(lag_s, "lag_s")
        if not lag_s > 0:
            raise ValueError(f"lag_s must be a positive number, got {lag_s!r}")
        self._random = (rng or new_rng()).random
        self._lag_s = lag_s

    def pick(self, nodes: Sequence[Node], call: Call) -> Node:
        """Return the less loaded of two random nodes."""
        count = len(nodes)
        if count == 1:
            return nodes[0]
        first = int(self._random() * count)
        second = int(self._random() * (count - 1))
        # Skip the first index, so that the two nodes differ.
        if second >= first:
            second += 1
        one, other = nodes[first], nodes[second]
        if self._starts_at_random and self._is_unused(one) and self._is_unused(other):
            picked = break_tie(nodes, (one, other), self._is_unused, self._random)
            if picked.weight > 0:
                return picked
        weight, other_weight = one.weight, other.weight
        if weight <= 0 or other_weight <= 0:
            if weight > 0:
                return one
            if other_weight > 0:
                return other
            weighted = [node for node in nodes if node.weight > 0]
            return self.pick(weighted, call) if weighted else one
        one_report, other_report = one.reported, other.reported
        load, other_load = (one.in_flight + 1) / weight, (other.in_flight + 1) / other_weight
        if one_report and other_report:
            load = (
                self._load(one_report.get("running", 0.0), one_report.get("lag_s", 0.0), one.in_flight)
                / weight
            )
            other_load = (
                self._load(other_report.get("running", 0.0), other_report.get("lag_s", 0.0), other.in_flight)
                / other_weight
            )
        if one.statistics.unserved or other.statistics.unserved:
            now = loop_time()
            load *= one.statistics.penalty(now)
            other_load *= other.statistics.penalty(now)
        return other if other_load < load else one

    def _is_unused(self, node: Node) -> bool:
        """Return whether this client has not called a node yet, and its server reports no load."""
        if node.statistics.seen_at != -math.inf or node.in_flight:
            return False
        return not node.reported.get("running") and node.reported.get("lag_s", 0.0) < self._lag_s

    def _load(self, running: float, lag_s: float, in_flight: int) -> float:
        load = (running + in_flight + 1) * (1.0 + lag_s / self._lag_s)
        return load if load >= 0 else math.inf  # guard against invalid reports
