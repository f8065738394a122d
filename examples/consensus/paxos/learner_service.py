"""The learner as an RPC service that follows the learners on the other servers.

It long-polls each of them for new values. This lets it learn values promptly, catch up after downtime and detect
unreachable servers.
"""

import asyncio
from collections.abc import Mapping

import rpcfw
from examples.consensus.paxos.contract import LearnerService
from examples.consensus.paxos.journal import Journal
from examples.consensus.paxos.learner import Learner
from examples.consensus.paxos.messages import AcceptReply, Chosen

WAIT_S = 0.5
PAUSE_S = 0.1


class FollowingLearner(LearnerService):
    """A learner that also tracks which other servers are reachable.

    Args:
        others: the learners on the other servers, by name.
    """

    def __init__(self, others: Mapping[str, LearnerService], journal: Journal) -> None:
        self.reachable: set[str] = set()
        self._others = others
        self._journal = journal
        self._learner = Learner(len(others) + 1, journal.chosen)
        self._news = asyncio.Event()

    @property
    def first_unknown(self) -> int:
        """The first slot whose value is not known."""
        return self._learner.first_unknown

    def value(self, slot: int) -> Chosen | None:
        """Return the value chosen for a slot, or None if it is not known."""
        return self._learner.chosen.get(slot)

    async def chosen(self, first_slot: int = 1, wait_s: float = 0.0) -> list[Chosen]:
        try:
            async with asyncio.timeout(wait_s):
                while first_slot >= self.first_unknown:
                    await self._news.wait()
        except TimeoutError:
            pass
        return self._learner.since(first_slot)

    def on_reply(self, reply: AcceptReply) -> None:
        """Count an acceptor's vote."""
        chosen = self._learner.on_reply(reply)
        if chosen is not None:
            self._learned(chosen)

    def _learned(self, chosen: Chosen) -> None:
        self._journal.note(chosen)
        self._news.set()
        self._news = asyncio.Event()

    async def follow(self, name: str) -> None:
        """Learn values from another server until cancelled."""
        while True:
            try:
                values = await self._others[name].chosen(self.first_unknown, WAIT_S)
            except rpcfw.RpcError:
                self.reachable.discard(name)
                await asyncio.sleep(PAUSE_S)
                continue
            self.reachable.add(name)
            for chosen in values:
                if self._learner.on_chosen(chosen):
                    self._learned(chosen)
