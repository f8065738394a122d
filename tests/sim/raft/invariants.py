"""The safety properties of figure 3 of the Raft paper, checked whenever a node has done anything.

Each check looks only at what is new. Two logs that agree in an entry and in the term of the one before agree in all
before, by induction; so one entry identifies a whole log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from rpcfw.raft.core import Entry, Node, Role


class Violation(AssertionError):
    """A property that Raft guarantees does not hold."""


class Invariants:
    """What all nodes of a cluster have done so far.

    Args:
        nodes: those that run.
    """

    def __init__(self, nodes: Callable[[], Iterable[Node]]) -> None:
        self._nodes = nodes
        self.leaders: dict[int, str] = {}
        self.committed: list[int] = [0]
        self._committed_in = 0
        self._entries: dict[tuple[int, int], tuple[Entry, int]] = {}

    def elected(self, node: Node) -> None:
        """Election safety, and leader completeness."""
        leader = self.leaders.setdefault(node.term, node.id)
        if leader != node.id:
            raise Violation(f"election safety: {leader} and {node.id} both lead term {node.term}")
        if self._committed_in < node.term:
            self._has_committed(node)

    def _has_committed(self, leader: Node) -> None:
        index = len(self.committed) - 1
        if index > leader.log.start_index and leader.log.term_at(index) != self.committed[index]:
            raise Violation(
                f"leader completeness: {leader.id} leads term {leader.term} without entry "
                f"{index}/{self.committed[index]}, committed in term {self._committed_in}"
            )

    def wrote(self, node: Node, entries: Iterable[Entry]) -> None:
        """Log matching."""
        for entry in entries:
            before = node.log.term_at(entry.index - 1)
            known = self._entries.setdefault((entry.index, entry.term), (entry, before or 0))
            if known != (entry, before or 0) and before is not None:
                raise Violation(
                    f"log matching: {node.id} has {entry} after term {before}, elsewhere it is {known[0]} "
                    f"after term {known[1]}"
                )

    def committed_to(self, node: Node, since: int) -> None:
        """Check state-machine safety: all nodes commit the same entry at each index."""
        log, committed = node.log, self.committed
        for index in range(max(since, log.start_index) + 1, node.commit + 1):
            term = log.term_at(index)
            if index < len(committed):
                if committed[index] != term:
                    raise Violation(
                        f"state-machine safety: {node.id} has committed entry {index}/{term}, "
                        f"elsewhere it is {index}/{committed[index]}"
                    )
            else:
                committed.append(term)
                self._committed_in = max(self._committed_in, node.term)
        if node.role is Role.LEADER:
            for other in self._nodes():
                if other.term > node.term and other.role is Role.LEADER:
                    self._has_committed(other)
