"""Builds the dependency graph of transactions, and finds the cycles that violate serializability."""

# The graph only stores node numbers and edge types; the `list_append` module maps them to transactions. The cycle types
# are from Adya's thesis (1999, section 3.3). Components are found with an iterative version of Tarjan's algorithm.

import enum
import itertools
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

WW = 1
"""Write dependency: the second transaction overwrote a value that the first wrote."""
WR = 2
"""Read dependency: the second transaction read a value that the first wrote."""
RW = 4
"""Anti-dependency: the second transaction overwrote a value that the first read."""
RT = 8
"""Real-time dependency: the second transaction started after the first returned."""
ORDER = WW | RT
"""The edge types that a G0 cycle may contain."""
FLOW = WW | WR | RT
"""All edge types except anti-dependencies."""


class CycleKind(enum.StrEnum):
    """The types of dependency cycle that make transactions non-serializable, from most to least severe."""

    G0 = "G0"  # dirty write
    G1C = "G1c"  # circular information flow
    G_SINGLE = "G-single"  # read skew
    G2 = "G2"  # write skew


@dataclass(frozen=True)
class Cycle:
    """A dependency cycle: its nodes in order, and the type of each edge."""

    kind: CycleKind
    nodes: tuple[int, ...]
    edges: tuple[int, ...]


class Graph:
    """A directed graph of dependencies between numbered transactions.

    Two transactions can be connected by one edge of each dependency type.
    """

    def __init__(self, size: int) -> None:
        # `after[first][second]` is the bit mask of the edge types from `first` to `second`.
        self.after: list[dict[int, int]] = [{} for _ in range(size)]

    def add(self, first: int, second: int, kind: int) -> None:
        """Add a dependency of the given type, which orders `first` before `second`. The nodes must differ."""
        self.after[first][second] = self.after[first].get(second, 0) | kind

    def cycles(self) -> Iterator[Cycle]:
        """Find the dependency cycles in the graph."""
        # For each strongly connected component, this yields one short cycle of each `CycleKind` that occurs in it.
        # A G2 (write skew) cycle is only reported if the component has no cycle of another type.
        for scc in self._components(range(len(self.after)), FLOW | RW):
            if len(scc) > 1:
                yield from self._cycles_in(scc)

    def _cycles_in(self, scc: list[int]) -> Iterator[Cycle]:
        found = False
        # A cycle consists of an edge of the type `defining_type`, and a path back that only uses `path_types`.
        # `stronger_types` avoids reporting it again as a milder kind: an edge that is both WW and WR only counts as WW.
        for kind, path_types, defining_type, stronger_types in (
            (CycleKind.G0, ORDER, WW, 0),
            (CycleKind.G1C, FLOW, WR, ORDER),
            (CycleKind.G_SINGLE, FLOW, RW, FLOW),
        ):
            edges = self._edges_in_cycles(scc, path_types, defining_type, stronger_types)
            cycle = self._shortest_cycle(kind, edges, set(scc), path_types)
            if cycle is not None:
                found = True
                yield cycle
        if not found:
            edges = self._edges(scc, set(scc), defining_type=RW, stronger_types=FLOW)
            cycle = self._shortest_cycle(CycleKind.G2, edges, set(scc), FLOW | RW)
            if cycle is not None:
                yield cycle

    def _edges(
        self, nodes: Iterable[int], within: set[int], defining_type: int, stronger_types: int
    ) -> list[tuple[int, int]]:
        """Return the edges of the given dependency type."""
        # An edge is excluded if the same two nodes are also connected by one of the types in `stronger_types`.
        return [
            (first, second)
            for first in nodes
            for second, kinds in self.after[first].items()
            if kinds & defining_type and not kinds & stronger_types and second in within
        ]

    def _edges_in_cycles(
        self, scc: list[int], path_types: int, defining_type: int, stronger_types: int
    ) -> list[tuple[int, int]]:
        """Return those edges from `_edges` that are part of a cycle."""
        # The rest of the cycle may only use `path_types`. Edges are checked in batches, using a bit set to track
        # reachability between strongly connected components.
        within = set(scc)
        components = self._components(scc, path_types, within)
        component_of = {node: number for number, component in enumerate(components) for node in component}
        closing: list[tuple[int, int]] = []
        edges = self._edges(scc, within, defining_type, stronger_types)
        for batch in itertools.batched(edges, _EDGES_AT_A_TIME, strict=False):
            # Bit `i` of `reaches[c]` is set if component `c` can reach the start of `batch[i]`. An edge is part of a
            # cycle if its end can reach its start.
            reaches = [0] * len(components)
            for bit, (first, _) in enumerate(batch):
                reaches[component_of[first]] |= 1 << bit
            for number, component in enumerate(components):  # the successors of a component come before it
                for node in component:
                    for second, kinds in self.after[node].items():
                        if kinds & path_types and second in within:
                            reaches[number] |= reaches[component_of[second]]
            closing += [edge for bit, edge in enumerate(batch) if reaches[component_of[edge[1]]] >> bit & 1]
        return closing

    def _shortest_cycle(
        self, kind: CycleKind, edges: list[tuple[int, int]], within: set[int], path_types: int
    ) -> Cycle | None:
        """Return the shortest cycle that starts with one of the given edges, or None if no cycle is found."""
        # The rest of the cycle may only use `path_types`. In a large graph, only the first few edges are
        # tried, to limit the running time.
        best: list[int] | None = None
        for first, second in edges[: max(1, _NODES_WALKED // len(within))]:
            path = self._shortest_path(second, first, within, path_types)
            if path is not None and (best is None or len(path) < len(best)):
                best = path
        if best is None:
            return None
        nodes = [best[-1], *best[:-1]]  # the edge itself first, then the way back
        defining_type = {CycleKind.G0: WW, CycleKind.G1C: WR}.get(kind, RW)
        kinds = [self.after[node][nodes[(hop + 1) % len(nodes)]] for hop, node in enumerate(nodes)]
        return Cycle(kind, tuple(nodes), (defining_type, *map(_strongest, kinds[1:])))

    def _shortest_path(self, start: int, goal: int, within: set[int], path_types: int) -> list[int] | None:
        came_from = {start: start}
        front = [start]
        while front and goal not in came_from:
            following: list[int] = []
            for node in front:
                for second, kinds in self.after[node].items():
                    if kinds & path_types and second in within and second not in came_from:
                        came_from[second] = node
                        following.append(second)
            front = following
        if goal not in came_from:
            return None
        path = [goal]
        while path[-1] != start:
            path.append(came_from[path[-1]])
        return path[::-1]

    def _components(
        self, nodes: Iterable[int], path_types: int, within: set[int] | None = None
    ) -> list[list[int]]:
        """Return the strongly connected components in reverse topological order, following only `path_types`."""
        # Tarjan's algorithm. `number` is the order of discovery, and `low` is the lowest number of an open node that
        # a node is known to reach. A node is open until it is assigned to a component. `walk` replaces recursion.
        number: dict[int, int] = {}
        low: dict[int, int] = {}
        open_nodes: list[int] = []
        is_open: set[int] = set()
        components: list[list[int]] = []
        for root in nodes:
            if root in number:
                continue
            walk = [(root, iter(self.after[root].items()))]
            number[root] = low[root] = len(number)
            open_nodes.append(root)
            is_open.add(root)
            while walk:
                node, edges = walk[-1]
                for second, kinds in edges:
                    if not kinds & path_types or (within is not None and second not in within):
                        continue
                    if second not in number:
                        number[second] = low[second] = len(number)
                        open_nodes.append(second)
                        is_open.add(second)
                        walk.append((second, iter(self.after[second].items())))
                        break
                    if second in is_open:
                        low[node] = min(low[node], number[second])
                else:
                    walk.pop()
                    if walk:
                        low[walk[-1][0]] = min(low[walk[-1][0]], low[node])
                    if low[node] == number[node]:
                        at = _last_index(open_nodes, node)
                        components.append(open_nodes[at:])
                        is_open.difference_update(open_nodes[at:])
                        del open_nodes[at:]
        return components


# Limits the size of the bit sets in `_edges_in_cycles`. It does not affect the result.
_EDGES_AT_A_TIME = 512
# About how many nodes `_shortest_cycle` may visit. A lower limit can only make the reported cycle longer.
_NODES_WALKED = 100_000


def _last_index(nodes: list[int], node: int) -> int:
    at = len(nodes) - 1
    while nodes[at] != node:
        at -= 1
    return at


def _strongest(kinds: int) -> int:
    """Choose the type to report for an edge that has several. RW is last, because it changes the kind of a cycle."""
    return next(kind for kind in (WW, WR, RT, RW) if kinds & kind)
