"""The proposer as an RPC service. The distinguished proposer is the first reachable server in name order.

Two servers may briefly both act as the distinguished proposer. This delays decisions but does not affect safety.
"""

import asyncio
import random
from collections.abc import Callable, Coroutine, Mapping
from typing import Any

import rpcfw
from examples.consensus.paxos.acceptor_service import DurableAcceptor
from examples.consensus.paxos.contract import AcceptorService, ProposerService
from examples.consensus.paxos.learner_service import FollowingLearner
from examples.consensus.paxos.messages import AcceptReply, Ballot, PrepareReply, Proposal
from examples.consensus.paxos.proposer import Proposer

MOST_OPEN = 32
"""Maximum number of undecided slots. After a failure, an acceptor's report on them must fit into one message."""
PAUSE_S = 0.05
"""Maximum delay before a retry. The actual delay is random, to break ties between proposers."""


class DistinguishedProposer(ProposerService):
    """Proposes values if this is the first reachable server, and otherwise forwards them to that server.

    Args:
        acceptors: all acceptors by name, including this server's.
        others: the proposers on the other servers.
        start: starts a task that outlives the call. An error in such a task stops the server.
    """

    def __init__(  # noqa: PLR0913  # one parameter per collaborator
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
        while (first := min([self._name, *self._learner.reachable])) != self._name:
            try:
                return await self._others[first].propose(value)
            except rpcfw.RpcError as error:
                # If the value may have arrived, sending it to another server could give it a second slot.
                if error.code is not rpcfw.Code.UNAVAILABLE or error.executed is not False:
                    raise
                self._learner.reachable.discard(first)  # the learner may not have noticed the failure yet
        return await self._propose_here(value)

    async def _propose_here(self, value: str) -> int:
        """Propose a value for one slot after another until it is chosen, and return that slot."""
        while True:
            await self._room.acquire()
            try:
                proposer = await self._prepared()
            except BaseException:
                self._room.release()
                raise
            proposal = proposer.append(value)
            self._open[proposal.slot] = value
            # Fill the slot even if the caller is cancelled, because later slots would wait for it.
            if await asyncio.shield(self._start(self._settle(proposer, proposal, value))):
                return proposal.slot

    async def _settle(self, proposer: Proposer, proposal: Proposal, value: str) -> bool:
        """Decide a slot and return whether `value` was chosen. Until then, `value` must not get another slot."""
        slot = proposal.slot
        try:
            while True:
                await self._decide(proposer, proposal)
                chosen = self._learner.value(slot)
                if chosen is not None:
                    return chosen.value == value
                proposer = await self._prepared()  # proposes it again unless the slot is decided by now
                proposal = proposer.proposals.get(slot, proposal)
        finally:
            del self._open[slot]
            self._room.release()

    async def _prepared(self) -> Proposer:
        """Return a proposer whose ballot a majority has promised and that is not known to be overtaken."""
        async with self._preparing:
            while self._proposer is None or self._proposer.overtaken_by is not None:
                self._proposer = await self._prepare()
            return self._proposer

    async def _prepare(self) -> Proposer | None:
        """Run phase 1 for all slots, then complete the slots of earlier ballots."""
        ballot = max(self._highest, self._own.promised).next(self._name)
        proposer = Proposer(ballot, self._acceptors, self._learner.first_unknown)
        # Once the local acceptor has synced its promise, this ballot cannot be reused after a restart.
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
        """Run phase 2 until the slot is decided or a higher ballot overtakes this one."""

        def is_over(reply: AcceptReply) -> bool:
            proposer.on_reply(reply)
            self._learner.on_reply(reply)
            self._highest = max(self._highest, reply.promised)
            return self._learner.value(proposal.slot) is not None or proposer.overtaken_by is not None

        while self._learner.value(proposal.slot) is None and proposer.overtaken_by is None:
            if not await self._ask(lambda acceptor: acceptor.accept(proposal), is_over):
                await self._pause()

    async def _ask[Reply: (PrepareReply, AcceptReply)](
        self,
        question: Callable[[AcceptorService], Coroutine[Any, Any, Reply]],
        is_over: Callable[[Reply], bool],
    ) -> bool:
        """Call all acceptors, and return True as soon as a reply satisfies `is_over`. The other calls continue."""
        tasks = [self._start(_answer(question(acceptor))) for acceptor in self._acceptors.values()]
        for answer in asyncio.as_completed(tasks):
            reply = await answer
            if reply is not None and is_over(reply):
                return True
        return False

    async def _pause(self) -> None:
        await asyncio.sleep(PAUSE_S * self._rng.random())


async def _answer[Reply: (PrepareReply, AcceptReply)](question: Coroutine[Any, Any, Reply]) -> Reply | None:
    """Return the reply, or None if the call fails."""
    try:
        return await question
    except rpcfw.RpcError:
        return None
