"""Paxos as pure state machines without I/O or clocks. `server` runs them as rpcfw services.

The roles are `Acceptor`, `Proposer` and `Learner`. The following decides one value. In a real deployment, an acceptor's
`take_vows` must be synced to disk before its reply is sent::

    proposer = Proposer(Ballot(1, "p1"), acceptors)
    for acceptor in acceptors.values():
        proposer.on_reply(acceptor.on_prepare(proposer.prepare))
    proposal = proposer.propose(1, "tea")
    for acceptor in acceptors.values():
        learner.on_reply(acceptor.on_proposal(proposal))
"""

from examples.consensus.paxos.acceptor import Acceptor, Vow
from examples.consensus.paxos.learner import Learner, TwoValuesChosen
from examples.consensus.paxos.messages import (
    AcceptReply,
    Ballot,
    Chosen,
    Prepare,
    PrepareReply,
    Proposal,
)
from examples.consensus.paxos.proposer import Proposer

__all__ = [
    "AcceptReply",
    "Acceptor",
    "Ballot",
    "Chosen",
    "Learner",
    "Prepare",
    "PrepareReply",
    "Proposal",
    "Proposer",
    "TwoValuesChosen",
    "Vow",
]
