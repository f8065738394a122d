"""Keeps a server from voting after it has lost its journal, and with it its promises.

Each journal has a random ID. Before its first vote, a server records the IDs of all journals in the cluster. If
another server has already done so without listing this journal, this journal is a replacement for a lost one.
"""

import asyncio
from collections.abc import Mapping

import rpcfw
from examples.consensus.paxos.contract import AdmissionService, Identity
from examples.consensus.paxos.journal import Journal, JournalDamaged

PAUSE_S = 0.05


class Admission(AdmissionService):
    """Decides whether this server may vote.

    Attributes:
        granted: set once the server may vote.
    """

    def __init__(self, journal: Journal) -> None:
        self.granted = asyncio.Event()
        self._journal = journal

    async def identify(self) -> Identity:
        return Identity(self._journal.id, self._journal.founders)

    async def join(self, others: Mapping[str, AdmissionService]) -> None:
        """Allow voting. With a new journal, first wait for a reply from every other server.

        A majority is not enough, because the missing server may be the only one that knows of the earlier journal.

        Raises:
            JournalDamaged: the cluster was founded with a different journal for this server.
        """
        if self._journal.founders is None:
            ids = {self._journal.id}
            async with asyncio.TaskGroup() as tasks:
                asked = [tasks.create_task(self._ask(name, other)) for name, other in others.items()]
            await self._journal.save_founders(ids | {task.result() for task in asked})
        self.granted.set()

    async def _ask(self, name: str, other: AdmissionService) -> str:
        """Return the ID of another server's journal, retrying until that server replies."""
        while True:
            try:
                identity = await other.identify()
            except rpcfw.RpcError:
                await asyncio.sleep(PAUSE_S)
                continue
            if identity.founders is not None and self._journal.id not in identity.founders:
                raise JournalDamaged(
                    f"cannot rejoin with a new journal: {name} knows this server by an earlier one, whose votes "
                    "would be lost; start it with its original folder, or leave it stopped"
                )
            return identity.journal
