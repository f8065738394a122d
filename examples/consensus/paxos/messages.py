"""The messages exchanged by proposers, acceptors and learners.

The names follow Lamport, "Paxos Made Simple" (2001). Each decision has a slot. A single decision uses slot 1, and a log
uses many.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, order=True)
class Ballot:
    """A ballot number. Each is unique to one proposer, and later attempts have higher numbers."""

    round: int = 0
    proposer: str = ""

    def next(self, proposer: str) -> Ballot:
        """Return a higher ballot for `proposer`."""
        return Ballot(self.round + 1, proposer)

    def __str__(self) -> str:
        return f"{self.round}.{self.proposer}" if self.round else "none"


@dataclass(frozen=True, slots=True)
class Proposal:
    """Phase 2a: a request to accept a value for a slot. A value of None is a no-op."""

    slot: int
    ballot: Ballot
    value: str | None


@dataclass(frozen=True, slots=True)
class Prepare:
    """Phase 1a: a request for a promise not to accept lower ballots. The promise covers all slots."""

    ballot: Ballot
    first_slot: int = 1


@dataclass(frozen=True, slots=True)
class PrepareReply:
    """Phase 1b: the reply to `Prepare`.

    Attributes:
        ballot: the requested ballot.
        promised: the requested ballot, or a higher one that the acceptor had already promised.
        accepted: the latest accepted proposal for each slot, starting at the requested first slot.
    """

    sender: str
    ballot: Ballot
    promised: Ballot
    accepted: tuple[Proposal, ...] = ()

    @property
    def granted(self) -> bool:
        """Whether the acceptor made the promise."""
        return self.promised == self.ballot


@dataclass(frozen=True, slots=True)
class AcceptReply:
    """Phase 2b: the reply to a `Proposal`. `promised` is the acceptor's highest ballot."""

    sender: str
    proposal: Proposal
    promised: Ballot

    @property
    def ballot(self) -> Ballot:
        """The ballot of the proposal."""
        return self.proposal.ballot

    @property
    def granted(self) -> bool:
        """Whether the acceptor accepted the proposal."""
        return self.promised == self.ballot


@dataclass(frozen=True, slots=True)
class Chosen:
    """A value that a majority has accepted in one ballot. It never changes."""

    slot: int
    value: str | None
