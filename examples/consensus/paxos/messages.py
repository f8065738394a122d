"""The messages between proposers, acceptors and learners, as plain dataclasses.

Names follow Lamport, "Paxos Made Simple" (2001). A decision has a slot: a single one is slot 1, a log has many.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, order=True)
class Ballot:
    """The number of an attempt. No two proposers have the same one, and of two attempts the later one is greater."""

    round: int = 0
    proposer: str = ""

    def next(self, proposer: str) -> Ballot:
        """A greater one, for this proposer."""
        return Ballot(self.round + 1, proposer)

    def __str__(self) -> str:
        return f"{self.round}.{self.proposer}" if self.round else "none"


@dataclass(frozen=True, slots=True)
class Proposal:
    """A value for a slot, which an acceptor is asked to accept: phase 2a. Without a value it is a no-op."""

    slot: int
    ballot: Ballot
    value: str | None


@dataclass(frozen=True, slots=True)
class Prepare:
    """Asks for the promise to accept nothing of earlier ballots: phase 1a. It holds for all slots."""

    ballot: Ballot
    first_slot: int = 1


@dataclass(frozen=True, slots=True)
class PrepareReply:
    """The answer: phase 1b.

    Attributes:
        ballot: what was asked for.
        promised: the same, or a later one that the acceptor has promised before.
        accepted: of each slot from the first one asked for on, the latest proposal that the acceptor has accepted.
    """

    sender: str
    ballot: Ballot
    promised: Ballot
    accepted: tuple[Proposal, ...] = ()

    @property
    def granted(self) -> bool:
        """Whether this is a promise."""
        return self.promised == self.ballot


@dataclass(frozen=True, slots=True)
class AcceptReply:
    """What became of a proposal: phase 2b. `promised` is the acceptor's latest ballot."""

    sender: str
    proposal: Proposal
    promised: Ballot

    @property
    def ballot(self) -> Ballot:
        """The proposal's."""
        return self.proposal.ballot

    @property
    def granted(self) -> bool:
        """Whether the acceptor has accepted it."""
        return self.promised == self.ballot


@dataclass(frozen=True, slots=True)
class Chosen:
    """A value that a majority has accepted in one ballot. It never changes."""

    slot: int
    value: str | None
