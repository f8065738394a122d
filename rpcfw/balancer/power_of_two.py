"""Load balancing with the "power of two choices" algorithm.

Comparing two random nodes is nearly as good as comparing all of them, and it keeps clients from all choosing the same
node (Mitzenmacher, "The Power of Two Choices in Randomized Load Balancing", 2001). The load is Finagle's peak EWMA
latency multiplied by the calls in progress. The rule that picks a node once it has been idle for 3 seconds comes from
go-kratos (selector/p2c).

A uniform draw gives one of N nodes at most 2/N of the calls. If the registered weights ask for more, the first node is
drawn by weight. The second is not, or two slow heavy nodes would mostly be compared with each other.

Between idle nodes that have no latency from the last `force_s` seconds, the balancer picks at random by weight. With
more than 64 nodes, those shares are approximate.
"""

import itertools
import math
import random
from bisect import bisect_right
from collections.abc import Callable, Sequence
from typing import NamedTuple

from rpcfw._core.call import Call
from rpcfw._core.checks.arguments import check_number
from rpcfw._core.runtime.rng import new_rng
from rpcfw._core.speedups import better_of, load_of, pair_of
from rpcfw.balancer.derived import Derived
from rpcfw.balancer.policy import UNKNOWN_S, Node, RandomStart, break_tie, loop_time
from rpcfw.balancer.statistics import Statistics

FORCE_S = 3.0
_MAX_PAIRED_NODES = 16
"""Maximum number of nodes for which the balancer precomputes all possible pairs of nodes."""
_MISSES_BEFORE_REBUILD = 64
"""Number of cache misses before the cache of node pairs is rebuilt. A rebuild is about as slow as this many picks."""
_MAX_WEIGHED_SEQUENCES = 256
"""Number of node sequences whose weights are cached. A client has at least one sequence for each service."""
_BITS = 15
"""Number of random bits used to choose a node. This is faster than a random float and enough for 1,000 nodes."""
_PAIR_BITS = 2 * _BITS
_SAME_S = 0.005
"""Two latency samples taken within this many seconds are compared directly, because their decay is below 1%."""
_Pair = tuple[Node, Node, Statistics, Statistics]


class PowerOfTwo(RandomStart):
    """A load balancer that picks the less loaded of two random nodes, based on latency.

    The load is `latency * (in_flight + 1) / weight`. The latency estimate rises immediately and decays slowly, so a
    node loses traffic after a single slow reply. While no reply arrives, the estimate grows with the time since the
    node was last picked. Each consecutive failure doubles the load, up to a factor of 1,024, so that a node that fails
    quickly does not attract calls.

    A new node receives one call immediately. It receives no more until it replies, as long as other nodes are replying.
    In a client, the weights decide between idle nodes that have no recent latency, as on the first call.

    Args:
        rng: The random number generator.
        force_s: A node that has been idle for this many seconds is picked the next time it is a candidate, to check
            whether it has recovered. Must be positive. Use `math.inf` to disable this.
        clock: A monotonic clock that returns seconds. Defaults to the running event loop's clock.

    Example:
        ```python
        rpcfw.connect(*urls, balancer=PowerOfTwo())
        ```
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
            raise ValueError(f"force_s must be a positive number, got {force_s!r}")
        rng = rng or new_rng()
        self._bits = rng.getrandbits
        self._random = rng.random
        self._force_s = force_s
        self._own_clock = clock is not None
        self._clock = clock or loop_time
        self._cached_nodes: Sequence[Node] = ()
        self._pairs: Sequence[_Pair] = ()  # precomputed pairs for `_cached_nodes`
        self._last_missed: Sequence[Node] = ()
        self._misses = 0
        self._weighted = Derived(_weigh, _MAX_WEIGHED_SEQUENCES)

    def use_clock(self, clock: Callable[[], float]) -> None:
        """Set the clock, unless one was passed to the constructor. See `ClockAware`."""
        if not self._own_clock:
            self._clock = clock

    def pick(self, nodes: Sequence[Node], call: Call) -> Node:
        """Return the less loaded of two random nodes."""
        pairs = self._pairs if nodes is self._cached_nodes else self._pairs_of(nodes)
        bits = self._bits  # calling an instance attribute is faster through a local
        # Multiplying and shifting scales the random bits to an index below `len(pairs)`.
        pair = pairs[bits(_BITS) * len(pairs) >> _BITS] if pairs else pair_of(nodes, bits(_PAIR_BITS))
        # `better_of` decides the common case without reading the clock, and returns None for all others.
        better: Node | None = better_of(pair, _SAME_S)
        return self._compare(nodes, call, pair[0], pair[1]) if better is None else better

    def _pairs_of(self, nodes: Sequence[Node]) -> Sequence[_Pair]:
        """Return the pairs to choose from, for a sequence that is not the cached one.

        If the weights require it, that is a single pair, drawn for this pick. Otherwise it is all pairs, which are
        cached, or none if there are too many nodes or `nodes` has not been used often enough.
        """
        weighted = self._weighted.of(nodes)
        if weighted is not None:
            return (self._draw_by_weight(weighted),)
        self._misses += 1
        # Only cache a sequence that keeps missing, because a router may create a new one for each call.
        if nodes is not self._last_missed:
            self._last_missed, self._misses = nodes, 1
        elif self._misses >= _MISSES_BEFORE_REBUILD:
            self._cached_nodes, self._pairs = nodes, ()
            self._last_missed, self._misses = (), 0
            self._weighted.clear()  # it gets no more lookups, so it would keep removed nodes alive
            if 1 < len(nodes) <= _MAX_PAIRED_NODES:
                self._pairs = [
                    (one, two, one.statistics, two.statistics)
                    for one, two in itertools.permutations(nodes, 2)
                ]
            return self._pairs
        return ()

    def _draw_by_weight(self, weighted: _WeightedNodes) -> _Pair:
        """Draw one node by weight, and any other."""
        nodes, bounds = weighted
        first = bisect_right(bounds, int(self._random() * bounds[-1])) - 1
        # A negative index counts from the end, so this reaches every other node.
        second = first - 1 - int(self._random() * (len(nodes) - 1))
        one, two = nodes[first], nodes[second]
        return one, two, one.statistics, two.statistics

    def _compare(self, nodes: Sequence[Node], call: Call, first: Node, second: Node) -> Node:
        """Return the node with the lower load, unless the other node has been idle for `force_s` seconds.

        An idle node is picked so that its latency is measured again.
        """
        now = self._clock()
        first_load, second_load = load_of(first, now, UNKNOWN_S), load_of(second, now, UNKNOWN_S)
        if first_load == second_load == math.inf:  # a node with weight 0 has an infinite load
            return self._pick_with_positive_weight(nodes, call, first)
        if second_load < first_load:
            better, worse, worse_load = second, first, first_load
        else:
            better, worse, worse_load = first, second, second_load
        worse_statistics = worse.statistics
        idle_since = max(worse_statistics.picked_at, worse_statistics.seen_at)
        if worse_load != math.inf and idle_since + self._force_s <= now:
            picked, other = worse, better
        else:
            picked, other = better, worse
        statistics = picked.statistics
        # This repeats a part of `_is_unmeasured`, to save a function call in most picks.
        if (not statistics.peak_s or statistics.seen_at + self._force_s <= now) and self._starts_at_random:
            picked = self._weigh_probe(nodes, picked, other, now)
        picked.statistics.picked_at = now
        return picked

    def _weigh_probe(self, nodes: Sequence[Node], probed: Node, other: Node, now: float) -> Node:
        """Apply the weights to a pick whose purpose is to measure a node.

        All picks of a new or rarely used client are such probes, so they would give every node the same share.
        """
        if not _is_idle(probed) or not _is_idle(other):
            return probed
        if self._is_unmeasured(other, now):
            return break_tie(
                nodes, (probed, other), lambda node: self._is_unmeasured(node, now), self._random
            )
        return probed if self._random() * other.weight < probed.weight else other

    def _is_unmeasured(self, node: Node, now: float) -> bool:
        statistics = node.statistics
        return _is_idle(node) and (not statistics.peak_s or statistics.seen_at + self._force_s <= now)

    def _pick_with_positive_weight(self, nodes: Sequence[Node], call: Call, fallback: Node) -> Node:
        weighted = [node for node in nodes if node.weight > 0]
        return self.pick(weighted, call) if weighted else fallback


class _WeightedNodes(NamedTuple):
    """The nodes with a registered weight. Node `i` owns the integers from `bounds[i]` up to `bounds[i + 1]`."""

    nodes: Sequence[Node]
    bounds: Sequence[int]


def _weigh(nodes: Sequence[Node]) -> _WeightedNodes | None:
    """Return the nodes to draw from, or None to draw uniformly from all of them."""
    positive = [node for node in nodes if node.endpoint.weight]
    weights = [node.endpoint.weight for node in positive]
    if len(set(weights)) < 2:
        return None
    if _favors_light_nodes(weights):
        return _WeightedNodes(positive, list(itertools.accumulate(weights, initial=0)))
    if len(positive) < len(nodes):  # a node would win against those of weight 0, however light it is
        return _WeightedNodes(positive, range(len(positive) + 1))
    return None


def _favors_light_nodes(weights: Sequence[int]) -> bool:
    """Return whether the lightest nodes would form both halves of a uniform pair more often than their share."""
    total = sum(weights)
    all_pairs = math.comb(len(weights), 2)
    for count, weight in enumerate(itertools.accumulate(sorted(weights)), start=1):
        if math.comb(count, 2) * total > weight * all_pairs:
            return True
    return False


def _is_idle(node: Node) -> bool:
    """Return whether a node has no calls in progress, and its last call did not fail."""
    return not node.in_flight and not node.statistics.consecutive_failures
