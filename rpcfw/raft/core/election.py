"""Elections: who gets this node's vote, and who has won (section 5.2 and 5.4.1 of the paper; pre-vote: thesis, 9.6)."""

from __future__ import annotations

from collections.abc import Mapping

from rpcfw.raft.core.messages import RequestVote, VoteReply
from rpcfw.raft.core.replica import Replica


class Election:
    """One attempt of this node to become the leader, or with `pre_vote` to find out whether it would.

    A node's own vote counts once it is on disk: one that wins alone and forgets it could win the same term twice.
    """

    def __init__(self, replica: Replica, pre_vote: bool, transfer: bool = False) -> None:
        self.pre_vote = pre_vote
        self._replica = replica
        self._granted: dict[str, int] = {}
        self._recovering: dict[str, int] = {}
        self._open: dict[str, int] = {}
        if not pre_vote:
            replica.enter_term(replica.term + 1)
            replica.vote = replica.id
        log = replica.log
        request = RequestVote(
            replica.term + pre_vote, replica.id, log.last_index, log.last_term, pre_vote, transfer
        )
        for voter in sorted({*log.configuration.voters, *log.configuration.outgoing}):
            self._open[voter] = 1
            if voter != replica.id:
                replica.send(voter, request)
        if pre_vote:
            self.count(replica.id, granted=True, recovery=replica.recovery)

    def count(self, voter: str, granted: bool, recovery: int) -> None:
        """Note a vote. That of a voter that is recovering counts only with those of all others."""
        if granted and recovery:
            self._recovering[voter] = recovery
        elif granted:
            self._granted[voter] = 1
        else:
            self._open[voter] = 0

    @property
    def won(self) -> bool:
        """Whether a majority is for this node, or all voters, some of whom are recovering (see `recovery`)."""
        log = self._replica.log
        if self._has_majority:
            return True
        recovering = self._recovering.keys()
        groups = [set(group) for group in (log.configuration.voters, log.configuration.outgoing)]
        return all(group <= recovering | self._granted.keys() for group in groups) and (
            log.is_new or all(len(group & recovering) * 2 <= len(group) for group in groups)
        )

    @property
    def _has_majority(self) -> bool:
        return not self._replica.recovery and self._replica.log.configuration.reached(self._granted) > 0

    @property
    def recovering(self) -> Mapping[str, int]:
        """Whose votes were needed although they are recovering, with the numbers of their recoveries."""
        return {} if self._has_majority else self._recovering

    @property
    def obstacle(self) -> str:
        """Why it is not won yet, for people."""
        configuration, recovering = self._replica.log.configuration, self._recovering.keys()
        voters = {*configuration.voters, *configuration.outgoing}
        heard = {voter for voter in voters if not self._open[voter]} | self._granted.keys() | recovering
        silent = ", ".join(sorted(voters - heard))
        if silent and voters & heard <= recovering:
            return f"a new cluster begins when all its voters are there, and nothing is heard of {silent}"
        if silent and configuration.reached(dict.fromkeys(heard, 1)) == 0:
            return f"a majority of the members cannot be reached: nothing is heard of {silent}"
        if not silent and recovering and configuration.reached(dict.fromkeys(voters - recovering, 1)) == 0:
            return f"too many have lost their disks: {', '.join(sorted(recovering))}"
        return ""

    @property
    def lost(self) -> bool:
        """Whether a majority has become impossible."""
        return self._replica.log.configuration.reached(self._open) == 0


def answer(replica: Replica, request: RequestVote, hears_leader: bool) -> bool:
    """Decide on a request for a vote, and reply.

    While this node hears a leader it refuses, and does not even learn the term: otherwise a node that was away, or was
    removed, could depose a healthy leader (section 6), and reads by lease would be wrong. An unanswered pre-vote would
    leave the sender behind if its term is old, so that is always answered.

    Returns:
        Whether it gave its vote.
    """
    log = replica.log
    up_to_date = (request.last_term, request.last_index) >= (log.last_term, log.last_index)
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
