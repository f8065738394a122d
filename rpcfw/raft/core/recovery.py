"""Safe recovery of a Raft voter that may have lost its stored data.

A voter that starts with an empty disk may have forgotten its votes and the entries that it acknowledged. It therefore
does not count towards a majority until it has caught up with the leader. The same applies if its last write is corrupt.
"""

# Raft is only safe if voters never forget their votes or the entries they acknowledged. A voter that starts with an
# empty disk may have forgotten both, and cannot distinguish this from its first start. It therefore picks a random
# recovery number and counts as recovering, even across restarts, until a leader ends the recovery. Three rules apply:
# - Its acknowledgements do not count towards a majority for commits, reads or leases. Otherwise an old leader that it
#   helped to replace could commit entries that the new leader does not have.
# - Its vote does not count towards a majority, even for itself. However, a candidate also wins if every voter votes
#   for it, which proves that no log is more recent than the candidate's. One of two conditions must then hold:
#   - At most half of the voters are recovering. Committed entries are stored on more than half, so a copy survives.
#   - The log has no commands. This is how a new cluster, whose voters are all recovering, starts once all are online.
# - Its recovery ends with an entry that the leader appends after learning of the recovery. The voter must sync the log
#   up to that entry, and so must either a majority that excludes it, or all voters. This prevents two failures:
#   - A vote from before the disk was lost may still reach a candidate that lacks the entry. That candidate cannot win,
#     because it also needs the vote of a node that has the entry, and no node votes for an older log than its own.
#   - An outdated leader may try to end the recovery. It cannot commit the entry, which the next leader's voters reject.
#   Every later leader therefore has all committed entries (section 5.4.3 of the Raft paper), and so does the recovered
#   voter.
# No committed entry is lost as long as at most half of the voters are recovering. A leader can be elected whenever a
# majority is online and not recovering. Commands and membership changes wait for such a majority (see `leadership`).

from collections.abc import Container, Mapping
from dataclasses import dataclass


@dataclass(slots=True)
class Recovery:
    """The leader's record of a member that is recovering from possible data loss."""

    # number: the recovery number that the member picked.
    # ends_at: the log index that the member must sync to complete its recovery.
    # heard_in: the heartbeat round in which the leader learned of the recovery.
    # is_notified: whether the member was notified that its recovery is complete.

    number: int
    ends_at: int
    heard_in: int = 0
    is_notified: bool = False


class Recoveries:
    """Tracks, on the leader, the members that are recovering from possible data loss.

    Args:
        numbers: the recovery numbers of the members that voted for the leader.
        first_index: the index of the leader's first entry.

    Attributes:
        pending: the recoveries in progress, by member.
    """

    def __init__(self, numbers: Mapping[str, int], first_index: int) -> None:
        self.pending = {member: Recovery(number, first_index) for member, number in numbers.items()}
        self._completed: dict[str, Recovery] = {}

    def is_new(self, member: str, number: int) -> bool:
        """Return whether a member's report of possible data loss is new to the leader."""
        known = self.pending.get(member) or self._completed.get(member)
        return number != 0 and (known is None or known.number != number)

    def begin(self, member: str, number: int, ends_at: int, heard_in: int) -> None:
        """Record that a member may have lost its data and must catch up before it counts towards a majority."""
        self._completed.pop(member, None)
        self.pending[member] = Recovery(number, ends_at, heard_in)

    def forget_others(self, members: Container[str]) -> None:
        """Discard the recovery records of nodes that are no longer in `members`."""
        for known in (self.pending, self._completed):
            for gone in [member for member in known if member not in members]:
                del known[gone]

    def hear(self, member: str, number: int, to_round: int = 0) -> bool:
        """Update a member's data recovery status from its reply.

        Return False if the reply is outdated, because it was sent before the member lost its data.
        """
        # `number` is the recovery number in the reply, or 0 if the member is not recovering.
        # `to_round` is the heartbeat round that the reply answers, or 0 for other replies.
        recovery = self.pending.get(member)
        if number:
            if recovery is None:  # the member missed the notification that its recovery is complete
                self.pending[member] = self._completed.pop(member)
            return True
        if recovery is None:
            return True
        # The reply says that the member is not recovering, but the leader's record says that it is.
        may_predate_loss = to_round <= recovery.heard_in
        if may_predate_loss and not recovery.is_notified:
            return False
        # Usually, the member has received its notification. Otherwise, the record came from a delayed reply and the
        # member has recovered since. Keeping that record would make the leader wait forever.
        self._completed[member] = self.pending.pop(member)
        return True
