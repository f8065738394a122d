"""Leader election (sections 5.2 and 5.4.1 of the Raft paper) and pre-vote (section 9.6 of the thesis)."""

from collections.abc import Mapping

from rpcfw.raft.core.messages import RequestVote, VoteReply
from rpcfw.raft.core.replica import Replica


class Election:
    """A Raft leader election started by this node.

    If `pre_vote` is true, the node only checks whether it would win, without starting a new term.
    """

    # In a real election, `Node.advance` calls `count` for the node's own vote once that vote is on disk. If the vote
    # counted earlier, a single voter could crash and win the same term twice.

    def __init__(self, replica: Replica, pre_vote: bool, transfer: bool = False) -> None:
        self.pre_vote = pre_vote
        self._replica = replica
        # Votes are stored as 1 or 0, so that `Configuration.reached` returns 1 if they form a majority.
        self._granted: dict[str, int] = {}
        self._recovering: dict[str, int] = {}
        self._not_rejected: dict[str, int] = {}
        self._has_intact_voter = False
        if not pre_vote:
            replica.enter_term(replica.term + 1)
            replica.vote = replica.id
        log = replica.log
        term = replica.term + 1 if pre_vote else replica.term
        request = RequestVote(term, replica.id, log.last_index, log.last_term, pre_vote, transfer)
        for voter in sorted({*log.configuration.voters, *log.configuration.outgoing}):
            self._not_rejected[voter] = 1
            if voter != replica.id:
                replica.send(voter, request)
        if pre_vote:
            self.count(replica.id, granted=True, recovery=replica.recovery)

    def count(self, voter: str, granted: bool, recovery: int) -> None:
        """Record a vote or a rejection. The voter can be this node itself."""
        if not recovery:
            self._has_intact_voter = True
        # A voter that restarted with empty storage may have forgotten an earlier vote. Its vote therefore counts only
        # if the election is unanimous.
        if granted and recovery:
            self._recovering[voter] = recovery
        elif granted:
            self._granted[voter] = 1
        else:
            self._not_rejected[voter] = 0

    @property
    def won(self) -> bool:
        """Whether this node has won the election.

        A majority is normally enough. Votes from members that are recovering from data loss count only if the election
        is unanimous. See the `recovery` module.
        """
        log = self._replica.log
        if self._has_majority:
            return True
        recovering = self._recovering.keys()
        groups = [set(group) for group in (log.configuration.voters, log.configuration.outgoing)]
        is_unanimous = all(group <= recovering | self._granted.keys() for group in groups)
        # A committed entry is stored on more than half of the voters. If at most half have lost their data, one of the
        # others still has it. A new log has no commands to lose.
        at_most_half_recover = all(len(group & recovering) * 2 <= len(group) for group in groups)
        return is_unanimous and (log.is_new or at_most_half_recover)

    @property
    def _has_majority(self) -> bool:
        return not self._replica.recovery and self._replica.log.configuration.reached(self._granted) > 0

    @property
    def recovering(self) -> Mapping[str, int]:
        """The voters that may have lost their data and whose votes are needed to win the election.

        The result maps each of these voters to its recovery number.
        """
        return {} if self._has_majority else self._recovering

    @property
    def obstacle(self) -> str:
        """A human-readable reason why the election has not been won yet."""
        configuration, recovering = self._replica.log.configuration, self._recovering.keys()
        voters = {*configuration.voters, *configuration.outgoing}
        rejecting = {voter for voter in voters if not self._not_rejected[voter]}
        replied = rejecting | self._granted.keys() | recovering
        silent = ", ".join(sorted(voters - replied))
        # If every voter that replied is recovering, this looks like a new cluster, whose disks all start empty.
        if silent and (voters & replied) <= recovering:
            return f"a new cluster needs all of its voters to start; no response from {silent}"
        if silent and configuration.reached(dict.fromkeys(replied, 1)) == 0:
            return f"a majority of the members cannot be reached; no response from {silent}"
        # All voters have replied, but those that still have their data are not a majority.
        lacks_majority = configuration.reached(dict.fromkeys(voters - recovering, 1)) == 0
        if not silent and recovering and lacks_majority and not self._may_be_founding:
            return f"too many voters have lost their stored data: {', '.join(sorted(recovering))}"
        return ""

    @property
    def _may_be_founding(self) -> bool:
        """Whether the voters may be recovering only because their cluster is new."""
        log = self._replica.log
        # No founder recovers before all have the first entry. If one has recovered, an empty log proves a loss.
        if log.last_index == 0:
            return not self._has_intact_voter
        return log.is_new

    @property
    def lost(self) -> bool:
        """Whether this node can no longer get enough votes to win the election."""
        return self._replica.log.configuration.reached(self._not_rejected) == 0


def answer(replica: Replica, request: RequestVote, hears_leader: bool) -> bool:
    """Grant or reject a vote request, and send the reply.

    Returns:
        Whether the vote was granted.
    """
    # A node that has heard from a leader recently must not vote or update its term. Otherwise a disconnected or removed
    # node could disrupt a healthy leader (section 6), and lease reads would be unsafe. For a real vote,
    # `Node._on_request_vote` enforces this by dropping the request, so `hears_leader` only affects pre-votes here. A
    # pre-vote always gets a reply, so that a sender with an old term can catch up.
    log = replica.log
    up_to_date = (request.last_term, request.last_index) >= (log.last_term, log.last_index)
    # Even a granted pre-vote returns False, because only a real vote resets this node's election timer.
    if request.pre_vote:
        granted = request.term > replica.term and up_to_date and not hears_leader
        term = request.term if granted else replica.term
        replica.send(request.sender, VoteReply(term, replica.id, granted, True, replica.recovery))
        return False
    granted = request.term == replica.term and replica.vote in (None, request.sender) and up_to_date
    if granted:
        replica.vote = request.sender
    replica.send(request.sender, VoteReply(replica.term, replica.id, granted, recovery=replica.recovery))
    return granted
