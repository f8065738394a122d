"""Cluster membership and quorum calculations.

A configuration is immutable and is replaced through a log entry. See section 6 of the Raft paper (Ongaro and
Ousterhout, 2014) for joint consensus, and section 4.2.1 of the thesis (Ongaro, 2014) for learners.
"""

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Configuration:
    """The members of a cluster.

    Attributes:
        voters: the members that vote and count towards a majority.
        outgoing: the previous voters during a membership change. A majority of them is also required until the change
            is complete.
        learners: the members that receive the log but do not vote or count towards a majority.
    """

    voters: tuple[str, ...] = ()
    outgoing: tuple[str, ...] = ()
    learners: tuple[str, ...] = ()

    @property
    def is_joint(self) -> bool:
        """Whether a membership change is in progress, which requires majorities of both the old and new voters."""
        return bool(self.outgoing)

    @property
    def members(self) -> frozenset[str]:
        """All cluster members, both voting and non-voting."""
        return frozenset((*self.voters, *self.outgoing, *self.learners))

    def has_voter(self, node: str) -> bool:
        """Return whether the node is a voter."""
        return node in self.voters or node in self.outgoing

    def reached(self, values: Mapping[str, int]) -> int:
        """Return the highest value, such as a log index, that a majority of the voters has reached."""
        # `values` maps each voter to its number, and missing voters count as 0. During a membership change, a majority
        # of both the old and the new voters is required. Returns 0 if there are no voters.
        value = _reached_by_majority(self.voters, values)
        return min(value, _reached_by_majority(self.outgoing, values)) if self.outgoing else value


def _reached_by_majority(voters: tuple[str, ...], values: Mapping[str, int]) -> int:
    if not voters:
        return 0
    # A majority is at or above the lower median: of [3, 5, 7, 9], three voters have reached 5.
    return sorted([values.get(voter, 0) for voter in voters])[(len(voters) - 1) // 2]
