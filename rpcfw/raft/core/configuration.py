"""Who belongs to a cluster, and what its majority has reached.

A configuration is a value: it changes by a log entry that holds the next one. Joint consensus is section 6 of the
Raft paper (Ongaro and Ousterhout, 2014), learners are section 4.2.1 of the thesis (Ongaro, 2014).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Configuration:
    """The members of a cluster.

    Attributes:
        voters: a majority of them decides.
        outgoing: the voters before a change that is under way; until it is complete their majority must agree too.
        learners: they receive the log, and neither vote nor count.
    """

    voters: tuple[str, ...] = ()
    outgoing: tuple[str, ...] = ()
    learners: tuple[str, ...] = ()

    @property
    def is_joint(self) -> bool:
        """Whether two majorities are needed."""
        return bool(self.outgoing)

    @property
    def members(self) -> frozenset[str]:
        """Everybody who receives the log."""
        return frozenset((*self.voters, *self.outgoing, *self.learners))

    def has_voter(self, node: str) -> bool:
        """Whether the node's vote counts."""
        return node in self.voters or node in self.outgoing

    def reached(self, values: Mapping[str, int]) -> int:
        """The highest value that a majority has reached, of both sets of voters in a joint configuration.

        A voter without a value counts as 0. Without voters nothing is ever reached.
        """
        value = _reached_by_majority(self.voters, values)
        return min(value, _reached_by_majority(self.outgoing, values)) if self.outgoing else value


def _reached_by_majority(voters: tuple[str, ...], values: Mapping[str, int]) -> int:
    if not voters:
        return 0
    return sorted([values.get(voter, 0) for voter in voters])[(len(voters) - 1) // 2]
