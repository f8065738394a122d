"""A proposer that can be called. The distinguished one is the first server, by name, of those that answer.

Two servers may take themselves for it for a while. Then they duel, which delays decisions and harms nothing.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, TypeVar

import rpcfw
from examples.consensus.paxos.acceptor_service import DurableAcceptor
from examples.consensus.paxos.contract import AcceptorService, ProposerService
from examples.consensus.paxos.learner_service import FollowingLearner
from examples.consensus.paxos.messages import AcceptReply, Ballot, PrepareReply, Proposal
from examples.consensus.paxos.proposer import Proposer

MOST_OPEN = 32
"""Slots without a value at a time. What acceptors have to say of them after a failure has to fit a message."""
PAUSE_S = 0.05
"""Before it asks again, at most: a random part of it, so that of two proposers one is first."""
Reply = TypeVar("Reply", PrepareReply, AcceptReply)


class DistinguishedProposer(ProposerService):
    """Proposes, if its server is the first one that answers, and otherwise asks that one.

    Args:
        acceptors: by name, this server's own among them.
        others: the proposers of the other servers.
        start: begins a task that outlives the call; an error in one of them ends the server.
    """

    def __init__(  # noqa: PLR0913  # what it is made of, one each
        self,
        name: str,
        acceptors: Mapping[str, AcceptorService],
        own: DurableAcceptor,
        learner: FollowingLearner,
        others: Mapping[str, ProposerService],
        start: Callable[[Coroutine[Any, Any, Any]], asyncio.Task[Any]],
        rng: random.Random,
    ) -> None:
        self._name = name
        self._acceptors = acceptors
        self._own = own
        self._learner = learner
        self._others = others
        self._start = start
        self._rng = rng
        self._highest = Ballot()
        self._proposer: Proposer | None = None
        self._preparing = asyncio.Lock()
        self._open: dict[int, str] = {}
        self._room = asyncio.Semaphore(MOST_OPEN)

    async def propose(self, value: str) -> int:
        first = min([self._name, *self._learner.reachable])
        if first != self._name:
            return await self._others[first].propose(value)
        while True:
            await self._room.acquire()
            try:
                proposer = await self._prepared()
            except BaseException:
                self._room.release()
                raise
            proposal = proposer.append(value)
            self._open[proposal.slot] = value
            # Its slot must not stay empty because a caller has gone: later ones would wait for it.
            if await asyncio.shield(self._start(self._settle(proposer, proposal, value))):
                return proposal.slot

    async def _settle(self, proposer: Proposer, proposal: Proposal, value: str) -> bool:
        """Have a value chosen for a slot. True if it is this one. Until then the value may have no other slot."""
        slot = proposal.slot
        try:
            while True:
                await self._decide(proposer, proposal)
                chosen = self._learner.value(slot)
                if chosen is not None:
                    return chosen.value == value
                proposer = await self._prepared()  # which proposes it again, unless a value is known by now
                proposal = proposer.proposals.get(slot, proposal)
        finally:
            del self._open[slot]
            self._room.release()

    async def _prepared(self) -> Proposer:
        """The proposer of a ballot that a majority has promised, as far as is known."""
        async with self._preparing:
            while self._proposer is None or self._proposer.overtaken_by is not None:
                self._proposer = await self._prepare()
            return self._proposer

    async def _prepare(self) -> Proposer | None:
        """Phase 1, once for all slots, and the end of what earlier ballots have begun."""
        ballot = max(self._highest, self._own.promised).next(self._name)
        proposer = Proposer(ballot, self._acceptors, self._learner.first_unknown)
        # Once the own acceptor has synced its promise, no restart uses this ballot again.
        proposer.on_reply(await self._own.prepare(proposer.prepare))

        def is_over(reply: PrepareReply) -> bool:
            proposer.on_reply(reply)
            self._highest = max(self._highest, reply.promised)
            return proposer.is_prepared or proposer.overtaken_by is not None

        await self._ask(lambda acceptor: acceptor.prepare(proposer.prepare), is_over)
        if not proposer.is_prepared:
            await self._pause()
            return None
        for slot, value in self._open.items():
            if slot >= proposer.prepare.first_slot:
                proposer.propose(slot, value)
        await asyncio.gather(*(self._decide(proposer, proposal) for proposal in proposer.fill_gaps()))
        return proposer

    async def _decide(self, proposer: Proposer, proposal: Proposal) -> None:
        """Phase 2, until the slot has a value or a later ballot is in the way."""

        def is_over(reply: AcceptReply) -> bool:
            proposer.on_reply(reply)
            self._learner.on_reply(reply)
            self._highest = max(self._highest, reply.promised)
            return self._learner.value(proposal.slot) is not None or proposer.overtaken_by is not None

        while self._learner.value(proposal.slot) is None and proposer.overtaken_by is None:
            if not await self._ask(lambda acceptor: acceptor.accept(proposal), is_over):
                await self._pause()

    async def _ask(
        self,
        question: Callable[[AcceptorService], Coroutine[Any, Any, Reply]],
        is_over: Callable[[Reply], bool],
    ) -> bool:
        """Ask all acceptors, and return True as soon as `is_over` does for a reply. The other calls go on."""
        tasks = [self._start(_answer(question(acceptor))) for acceptor in self._acceptors.values()]
        for answer in asyncio.as_completed(tasks):
            reply = await answer
            if reply is not None and is_over(reply):
                return True
        return False

    async def _pause(self) -> None:
        await asyncio.sleep(PAUSE_S * self._rng.random())


async def _answer(question: Coroutine[Any, Any, Reply]) -> Reply | None:
    """The answer, or None where nobody answers."""
    try:
        return await question
    except rpcfw.RpcError:
        return None
