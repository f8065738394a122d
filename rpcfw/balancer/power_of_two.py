"""PowerOfTwo: of two random nodes, the one that is likely to answer sooner.

Two choices are nearly as good as comparing all nodes, and clients do not all run to the single best one (Mitzenmacher,
"The Power of Two Choices in Randomized Load Balancing", 2001). The load is Finagle's peak EWMA latency times calls in
progress. Picking a node again that got no call for 3 s is from go-kratos' selector/p2c.
"""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Callable, Sequence

from rpcfw._core.call import Call
from rpcfw._core.checks.arguments import check_number
from rpcfw._core.runtime.rng import new_rng
from rpcfw._core.speedups import better_of
from rpcfw.balancer.policy import UNKNOWN_S, Node, loop_time
from rpcfw.balancer.statistics import Statistics

FORCE_S = 3.0
_MAX_DOUBLINGS = 10
_FEW = 16
"""For up to this number of nodes all pairs are stored, so that a call only draws one of them."""
_PATIENCE = 64
"""Picks before the stored pairs are replaced by those of other nodes, since making them costs as much."""
_BITS = 15
_LOW = (1 << _BITS) - 1
"""Bits drawn for a choice: cheaper than a float, and as good up to 1,000 nodes or pairs."""
_SAME_S = 0.005
"""Latencies measured this close to each other are compared without decay, which is below a hundredth."""
_Pair = tuple[Node, Node, Statistics, Statistics]


class PowerOfTwo:
    """Picks the node with the lower latency x (calls in progress + 1) / weight.

    The latency rises at once and falls slowly, so a node that becomes slow loses its calls after one answer. When no
    answer comes, it rises with the time since the node was last picked. Each failure since the last success doubles the
    load, up to 1,024 times, so that failing fast does not attract calls. A node that has never answered gets one call
    at once, and no second one while others answer. A node that got no call for `force_s` seconds is picked the next
    time it is drawn, so that it can show that it has recovered.

    Args:
        rng: source of randomness.
        force_s: the longest time without a call for a node that is drawn; more than 0, `math.inf` for no limit.
        clock: returns seconds, and never goes back; by default the running loop's.
    """

    def __init__(
        self,
        *,
        rng: random.Random | None = None,
        force_s: float = FORCE_S,
        clock: Callable[[], float] | None = None,
    ) -> None:
        check_number(force_s, "force_s")
        if not force_s > 0:
            raise ValueError(f"force_s={force_s!r} must be more than 0 seconds")
        self._bits = (rng or new_rng()).getrandbits
        self._force_s = force_s
        self._own_clock = clock is not None
        self._clock = clock or loop_time
        self._nodes: Sequence[Node] = ()
        self._pairs: Sequence[_Pair] = ()  # of these
        self._other: Sequence[Node] = ()  # what was picked from last beside them
        self._misses = 0

    def use_clock(self, clock: Callable[[], float]) -> None:
        """Use this clock, unless one was given to the constructor; see `ClockAware`."""
        if not self._own_clock:
            self._clock = clock

    def pick(self, nodes: Sequence[Node], call: Call) -> Node:
        """The better one of two."""
        pairs = self._pairs if nodes is self._nodes else self._pairs_of(nodes)
        bits = self._bits  # a function of the object's, which Python calls sooner so
        pair = pairs[bits(_BITS) * len(pairs) >> _BITS] if pairs else self._draw(nodes)
        better: Node | None = better_of(pair, _SAME_S)
        return self._compare(nodes, call, pair[0], pair[1]) if better is None else better

    def _pairs_of(self, nodes: Sequence[Node]) -> Sequence[_Pair]:
        """All ordered pairs of a few nodes, once the same nodes have been given several times in a row; else none.

        Calls that may use only some nodes come with other sequences, and so do calls of other services.
        """
        self._misses += 1
        if nodes is not self._other:
            self._other = nodes
        elif self._misses >= _PATIENCE:
            self._nodes, self._pairs, self._other, self._misses = nodes, (), (), 0
            if 1 < len(nodes) <= _FEW:
                self._pairs = [
                    (one, two, one.statistics, two.statistics)
                    for one, two in itertools.permutations(nodes, 2)
                ]
            return self._pairs
        return ()

    def _draw(self, nodes: Sequence[Node]) -> _Pair:
        """Two of any number of nodes."""
        count, drawn = len(nodes), self._bits(2 * _BITS)
        first = (drawn >> _BITS) * count >> _BITS
        # one of the other nodes; a negative index counts from the end
        second = first - 1 - ((drawn & _LOW) * (count - 1) >> _BITS)
        one, two = nodes[first], nodes[second]
        return one, two, one.statistics, two.statistics

    def _compare(self, nodes: Sequence[Node], call: Call, better: Node, worse: Node) -> Node:
        """The better one of these, or the worse one if it got no call for a long time."""
        now = self._clock()
        load, other = _load(better, now), _load(worse, now)
        if other < load:
            better, worse, load, other = worse, better, other, load
        one, two = better.statistics, worse.statistics
        if other == math.inf:  # weight 0: it gets no calls
            if load == math.inf:
                return self._pick_weighted(nodes, call, better)
        elif max(two.picked_at, two.seen_at) + self._force_s <= now:
            better, one = worse, two
        one.picked_at = now
        return better

    def _pick_weighted(self, nodes: Sequence[Node], call: Call, drawn: Node) -> Node:
        weighted = [node for node in nodes if node.weight > 0]
        return self.pick(weighted, call) if weighted else drawn


def _load(node: Node, now: float) -> float:
    weight = node.weight
    if weight <= 0:
        return math.inf
    statistics, in_flight = node.statistics, node.in_flight
    load = (in_flight + 1) << min(statistics.consecutive_failures, _MAX_DOUBLINGS)
    latency_s = statistics.latency_s(now)
    if in_flight and latency_s and statistics.picked_at > statistics.seen_at:
        # it got a call, and none has ended since: only an answer can lower its latency
        latency_s = max(statistics.peak_s, now - statistics.picked_at)
    if latency_s:
        return latency_s * load / weight
    return 0.0 if load == 1 else UNKNOWN_S * load / weight
