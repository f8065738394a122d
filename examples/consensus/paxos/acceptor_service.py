"""The acceptor as an RPC service."""

import asyncio

from examples.consensus.paxos.acceptor import Acceptor
from examples.consensus.paxos.contract import AcceptorService
from examples.consensus.paxos.journal import Journal
from examples.consensus.paxos.messages import AcceptReply, Ballot, Prepare, PrepareReply, Proposal


class DurableAcceptor(AcceptorService):
    """An acceptor that syncs its state to disk before it replies.

    Args:
        admitted: requests wait until this event is set.
    """

    def __init__(self, name: str, journal: Journal, admitted: asyncio.Event) -> None:
        self._admitted = admitted
        self._acceptor = Acceptor(name, journal.vows)
        self._journal = journal

    @property
    def promised(self) -> Ballot:
        """The highest ballot promised so far."""
        return self._acceptor.promised

    async def prepare(self, prepare: Prepare) -> PrepareReply:
        await self._admitted.wait()
        reply = self._acceptor.on_prepare(prepare)
        await self._journal.save(self._acceptor.take_vows())
        return reply

    async def accept(self, proposal: Proposal) -> AcceptReply:
        await self._admitted.wait()
        reply = self._acceptor.on_proposal(proposal)
        await self._journal.save(self._acceptor.take_vows())
        return reply
