"""A cache for values that a router or a load balancer computes from a list of nodes.

Load balancers use the identity of a node list as a cache key, so a router must return the same list object as long as
the nodes do not change.
"""

from collections.abc import Callable, Sequence

from rpcfw.balancer.policy import Node

MAX_SEQUENCES = 16
GENERATION = 4096


def weighted(nodes: Sequence[Node]) -> Sequence[Node]:
    """Return the nodes with a positive registered weight, or all nodes if no node has a positive weight."""
    found = [node for node in nodes if node.endpoint.weight > 0]
    return nodes if len(found) in (0, len(nodes)) else found


class Derived[T]:
    """Caches a value that is computed from a list of nodes, so that it is not recomputed on every call.

    The results of `make(nodes)` are kept for the last `size` lists, keyed by object identity.

    The cache is cleared periodically (every `GENERATION` lookups, keeping only the current entry), so that removed
    nodes can be garbage collected.
    """

    __slots__ = ("_known", "_lookups_until_clear", "_make", "_size")

    def __init__(self, make: Callable[[Sequence[Node]], T], size: int = MAX_SEQUENCES) -> None:
        self._make = make
        self._size = size
        # Holds a reference to each sequence, so that its id is not reused.
        self._known: dict[int, tuple[Sequence[Node], T]] = {}
        self._lookups_until_clear = GENERATION

    def of(self, nodes: Sequence[Node]) -> T:
        """Return the cached result of `make(nodes)`, computing it if necessary."""
        known = self._known.get(id(nodes))
        if known is None:
            if len(self._known) >= self._size:
                del self._known[next(iter(self._known))]
            known = self._known[id(nodes)] = (nodes, self._make(nodes))
        self._lookups_until_clear -= 1
        if self._lookups_until_clear <= 0:
            self._lookups_until_clear = GENERATION
            self._known = {id(nodes): known}
        return known[1]

    def clear(self) -> None:
        """Discard all cached values."""
        self._known.clear()
