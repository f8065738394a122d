"""The three roles as services. The messages are those of the state machines."""

from __future__ import annotations

from typing import Annotated, Protocol

from pydantic import Field

import rpcfw
from examples.consensus.paxos.messages import AcceptReply, Chosen, Prepare, PrepareReply, Proposal

Slot = Annotated[int, Field(ge=1)]
WaitS = Annotated[float, Field(ge=0, le=60)]
Value = Annotated[str, Field(max_length=16_384)]
"""A value that may be proposed. It has a bound, as a majority has to accept the messages that hold it."""


@rpcfw.service("paxos.Acceptor")
class AcceptorService(Protocol):
    """Votes. Its answers are on its disk before they leave."""

    @rpcfw.idempotent
    async def prepare(self, prepare: Prepare) -> PrepareReply:
        """Ask for the promise to accept nothing of earlier ballots."""
        ...

    @rpcfw.idempotent
    async def accept(self, proposal: Proposal) -> AcceptReply:
        """Ask to accept a proposal."""
        ...


@rpcfw.service("paxos.Learner")
class LearnerService(Protocol):
    """Knows what was chosen, perhaps a little late."""

    @rpcfw.idempotent
    async def chosen(self, first_slot: Slot = 1, wait_s: WaitS = 0.0) -> list[Chosen]:
        """The values from a slot on, without gaps, as many as fit. Waits up to `wait_s` for the first one."""
        ...


@rpcfw.service("paxos.Proposer")
class ProposerService(Protocol):
    """Has values chosen. Any server may be asked; it passes the call on to the distinguished proposer."""

    @rpcfw.method(timeout_s=10.0)
    async def propose(self, value: Value) -> int:
        """Have a value chosen; gives its slot.

        After an error it may still be chosen. To propose it again, use values that show whether the first attempt was
        chosen, as by an order's id.
        """
        ...
