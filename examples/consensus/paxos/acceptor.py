"""The acceptor role, and the state that it must persist before replying."""

from collections.abc import Iterable

from examples.consensus.paxos.messages import AcceptReply, Ballot, Prepare, PrepareReply, Proposal

Vow = Ballot | Proposal
"""A durable record of an acceptor: a promise or an accepted proposal."""


class Acceptor:
    """A Paxos acceptor, with one vote per slot.

    After each message, write the result of `take_vows` to disk. Send the reply only once those and all earlier vows are
    synced. A duplicate message produces no new vows, but its reply depends on the earlier ones.

    Args:
        vows: the vows read from disk, in the order they were written.
    """

    def __init__(self, name: str, vows: Iterable[Vow] = ()) -> None:
        self.name = name
        self.promised = Ballot()
        self.accepted: dict[int, Proposal] = {}
        for vow in vows:
            self._keep(vow)
        self._unwritten: list[Vow] = []

    def on_prepare(self, prepare: Prepare) -> PrepareReply:
        """Make a promise, unless a higher ballot has already been promised."""
        if prepare.ballot < self.promised:
            return PrepareReply(self.name, prepare.ballot, self.promised)
        if prepare.ballot > self.promised:
            self._vow(prepare.ballot)
        slots = sorted(slot for slot in self.accepted if slot >= prepare.first_slot)
        accepted = [self.accepted[slot] for slot in slots]
        return PrepareReply(self.name, prepare.ballot, self.promised, tuple(accepted))

    def on_proposal(self, proposal: Proposal) -> AcceptReply:
        """Accept a proposal, unless a higher ballot has already been promised."""
        if proposal.ballot >= self.promised and self.accepted.get(proposal.slot) != proposal:
            self._vow(proposal)
        return AcceptReply(self.name, proposal, self.promised)

    def take_vows(self) -> list[Vow]:
        """Return and clear the vows that have not been written yet."""
        vows, self._unwritten = self._unwritten, []
        return vows

    def _vow(self, vow: Vow) -> None:
        self._keep(vow)
        self._unwritten.append(vow)

    def _keep(self, vow: Vow) -> None:
        if isinstance(vow, Proposal):
            self.accepted[vow.slot] = vow
            self.promised = max(self.promised, vow.ballot)
        else:
            self.promised = max(self.promised, vow)
