"""How a voter that may have lost its disk becomes one again: what its leader has to know, and why that is safe.

Raft is safe as long as no voter forgets its votes, nor the entries that it has confirmed. One that starts with an
empty disk may have forgotten both, and cannot tell that from its first start. So it is recovering, also after a
restart, until a leader says that it is not, and has drawn a number for this that no earlier disk of it had. Three rules
make up for what may be gone:

1. What it confirms counts for no majority: not for commits, reads or leases. Otherwise the leader of an old term, which
   it has helped to replace, could commit with it what the new leader lacks.
2. Its vote counts for no majority either, not even for itself. Only all voters together can elect somebody in spite of
   it: then no log is later than the winner's. Up to half of them may be recovering, as what was committed is on the
   disks of more than that. Where nobody has a command, all may be: so a new cluster begins, when its voters are there.
3. Its recovery ends with an entry that the leader has added after hearing of it: when it has synced the log up to
   there, and a majority without it has done so too, or all voters have. Nobody who lacks that entry is elected any
   more, be it by a vote from before the loss that is on its way yet: one of the others would have to vote for a log
   older than its own. And a leader whose term is over cannot have the entry confirmed, as those who have elected the
   next one refuse it. So every later leader has all that was committed (section 5.4.3 of the paper), and so has the
   voter.

Nothing that was committed is lost while no more than half of the voters are recovering, and there is a leader again as
soon as a majority is up that is not. Commands and changes of members wait for such a majority (see `leadership`).
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import dataclass


@dataclass(slots=True)
class Recovery:
    """What a leader knows of the recovery of one member.

    Attributes:
        number: which one it is.
        ends_at: the entry that the member needs.
        heard_in: the leader's latest round of heartbeats when it heard of it.
        is_told: the member was told that it has all it needs.
    """

    number: int
    ends_at: int
    heard_in: int = 0
    is_told: bool = False


class Recoveries:
    """The recoveries that one leader has heard of.

    Args:
        numbers: of those who have voted for it.
        first_index: its first entry.

    Attributes:
        pending: who is recovering.
    """

    def __init__(self, numbers: Mapping[str, int], first_index: int) -> None:
        self.pending = {member: Recovery(number, first_index) for member, number in numbers.items()}
        self._over: dict[str, Recovery] = {}

    def is_new(self, member: str, number: int) -> bool:
        """Whether a reply tells of a recovery that nobody has heard of."""
        known = self.pending.get(member) or self._over.get(member)
        return number != 0 and (known is None or known.number != number)

    def begin(self, member: str, number: int, ends_at: int, heard_in: int) -> None:
        """A member is recovering."""
        self._over.pop(member, None)
        self.pending[member] = Recovery(number, ends_at, heard_in)

    def forget_others(self, members: Container[str]) -> None:
        """Only these are members now."""
        for known in (self.pending, self._over):
            for gone in [member for member in known if member not in members]:
                del known[gone]

    def hear(self, member: str, number: int, to_round: int = 0) -> bool:
        """Note a reply with this number, 0 from a member that is not recovering, or not any more.

        Where it replies to a round that has begun since, the recovery that was heard of is an old one: of a disk that
        was replaced as well.

        Returns:
            False when the reply is from before the member has lost its disk.
        """
        recovery = self.pending.get(member)
        if number:
            if recovery is None:  # it was told that it is over, and has not heard it
                self.pending[member] = self._over.pop(member)
        elif recovery is not None:
            if not recovery.is_told and to_round <= recovery.heard_in:
                return False
            self._over[member] = self.pending.pop(member)
        return True
