"""The proposer role for a single ballot, from collecting promises to proposing values.

For a single decision, send `prepare` and then `propose(1, value)`. For a log (Multi-Paxos), the same promises cover all
slots: call `fill_gaps` first, then `append` for each command.
"""

from collections.abc import Collection

from examples.consensus.paxos.messages import AcceptReply, Ballot, Prepare, PrepareReply, Proposal


class Proposer:
    """A proposer's state in one ballot. If a higher ballot overtakes it, create a new one.

    Args:
        ballot: a ballot that has never been used, even before a restart. `acceptor.promised.next(name)` qualifies if
            the proposer's own acceptor durably promises it first.
        acceptors: the names of all acceptors, including those that are down.
        first_slot: the first slot whose value is not known.
    """

    def __init__(self, ballot: Ballot, acceptors: Collection[str], first_slot: int = 1) -> None:
        self.ballot = ballot
        self.prepare = Prepare(ballot, first_slot)
        self.promises: dict[str, PrepareReply] = {}
        self.proposals: dict[int, Proposal] = {}
        self.overtaken_by: Ballot | None = None
        self._majority = len(acceptors) // 2 + 1
        self._next_slot = first_slot
        self._earlier: dict[int, Proposal] = {}

    @property
    def is_prepared(self) -> bool:
        """Whether a majority has promised, which is required before proposing."""
        return len(self.promises) >= self._majority

    def on_reply(self, reply: PrepareReply | AcceptReply) -> None:
        """Process a reply. Late and duplicate replies are harmless."""
        if reply.ballot != self.ballot:
            return
        if not reply.granted:
            self.overtaken_by = max(self.overtaken_by or reply.promised, reply.promised)
        elif isinstance(reply, PrepareReply) and not self.is_prepared:
            self.promises[reply.sender] = reply
            for proposal in reply.accepted:
                known = self._earlier.get(proposal.slot, proposal)
                self._earlier[proposal.slot] = max(known, proposal, key=lambda each: each.ballot)
                self._next_slot = max(self._next_slot, proposal.slot + 1)

    def may_be_chosen(self, slot: int) -> Proposal | None:
        """Return the only earlier proposal that may have been chosen for a slot, or None if there is none.

        Any two majorities overlap, so if a majority accepted a value, at least one promise reports it. If promises
        report several values, the one with the highest ballot applies, because every ballot followed this rule.
        """
        return self._earlier.get(slot)

    def propose(self, slot: int, value: str | None) -> Proposal:
        """Propose `value` for a slot, or the earlier value if one may already have been chosen."""
        if not self.is_prepared:
            raise RuntimeError(
                f"{self.ballot} has {len(self.promises)} of the {self._majority} promises that it needs to propose"
            )
        if slot < self.prepare.first_slot:
            raise ValueError(
                f"slot {slot} was chosen before; {self.ballot} asked from {self.prepare.first_slot} on"
            )
        if slot not in self.proposals:
            earlier = self.may_be_chosen(slot)
            self.proposals[slot] = Proposal(slot, self.ballot, value if earlier is None else earlier.value)
            self._next_slot = max(self._next_slot, slot + 1)
        return self.proposals[slot]

    def fill_gaps(self) -> list[Proposal]:
        """Complete the slots of earlier ballots, each with the value that may have been chosen or with a no-op."""
        return [self.propose(slot, None) for slot in range(self.prepare.first_slot, self._next_slot)]

    def append(self, value: str) -> Proposal:
        """Propose a value for the next unused slot."""
        return self.propose(self._next_slot, value)
