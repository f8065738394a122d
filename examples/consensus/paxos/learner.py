"""The learner role, which discovers chosen values from the acceptors or from another learner."""

from collections.abc import Iterable

from examples.consensus.paxos.messages import AcceptReply, Ballot, Chosen


class TwoValuesChosen(RuntimeError):
    """Two values were chosen for one slot. An acceptor has lost a promise, so the state cannot be trusted."""


class Learner:
    """Tracks the values that are known to be chosen.

    Args:
        acceptors: the number of acceptors.
        chosen: the values learned before a restart.
    """

    def __init__(self, acceptors: int, chosen: Iterable[Chosen] = ()) -> None:
        self.chosen: dict[int, Chosen] = {}
        self.first_unknown = 1
        self._majority = acceptors // 2 + 1
        self._votes: dict[int, dict[Ballot, set[str]]] = {}
        for each in chosen:
            self.on_chosen(each)

    def on_reply(self, reply: AcceptReply) -> Chosen | None:
        """Count an acceptor's vote. Return the chosen value if this vote completed a majority."""
        slot = reply.proposal.slot
        if not reply.granted or slot in self.chosen:
            return None
        votes = self._votes.setdefault(slot, {}).setdefault(reply.ballot, set())
        votes.add(reply.sender)
        if len(votes) < self._majority:
            return None
        chosen = Chosen(slot, reply.proposal.value)
        self.on_chosen(chosen)
        return chosen

    def on_chosen(self, chosen: Chosen) -> bool:
        """Record a value from another learner. Return False if it was already known.

        Raises:
            TwoValuesChosen: a different value is already known for the slot.
        """
        known = self.chosen.get(chosen.slot)
        if known is not None:
            if known != chosen:
                raise TwoValuesChosen(
                    f"slot {chosen.slot} has the values {known.value!r} and {chosen.value!r}"
                )
            return False
        self.chosen[chosen.slot] = chosen
        self._votes.pop(chosen.slot, None)
        while self.first_unknown in self.chosen:
            self.first_unknown += 1
        return True

    def since(self, slot: int, most_characters: int = 250_000) -> list[Chosen]:
        """Return consecutive values starting at `slot`, up to a size limit. The first value is always included."""
        found: list[Chosen] = []
        for each in range(slot, self.first_unknown):
            chosen = self.chosen[each]
            most_characters -= 50 + len(chosen.value or "")
            if found and most_characters < 0:
                break
            found.append(chosen)
        return found
