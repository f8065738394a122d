"""The service interfaces of a server. The three roles use the same messages as the state machines."""

from dataclasses import dataclass
from typing import Annotated, Protocol

from pydantic import Field

import rpcfw
from examples.consensus.paxos.messages import AcceptReply, Chosen, Prepare, PrepareReply, Proposal

Slot = Annotated[int, Field(ge=1)]
WaitS = Annotated[float, Field(ge=0, le=60)]
Value = Annotated[str, Field(max_length=16_384)]
"""A value that can be proposed. Its length is limited so that messages stay within the acceptors' size limits."""


@dataclass(frozen=True, slots=True)
class Identity:
    """The ID of a server's journal, and the IDs of all journals in its cluster, or None until it has joined."""

    journal: str
    founders: list[str] | None


@rpcfw.service("paxos.Admission")
class AdmissionService(Protocol):
    """Lets a server with a new journal find out whether the cluster is new too."""

    @rpcfw.idempotent
    async def identify(self) -> Identity:
        """Return this server's identity."""
        ...


@rpcfw.service("paxos.Acceptor")
class AcceptorService(Protocol):
    """The acceptor role. Its state is synced to disk before each reply."""

    @rpcfw.idempotent
    async def prepare(self, prepare: Prepare) -> PrepareReply:
        """Request a promise not to accept proposals from lower ballots."""
        ...

    @rpcfw.idempotent
    async def accept(self, proposal: Proposal) -> AcceptReply:
        """Ask the acceptor to accept a proposal."""
        ...


@rpcfw.service("paxos.Learner")
class LearnerService(Protocol):
    """The learner role. It reports the chosen values, possibly with a short delay."""

    @rpcfw.idempotent
    async def chosen(self, first_slot: Slot = 1, wait_s: WaitS = 0.0) -> list[Chosen]:
        """Return a batch of consecutive values starting at `first_slot`. Wait up to `wait_s` for the first one."""
        ...


@rpcfw.service("paxos.Proposer")
class ProposerService(Protocol):
    """The proposer role. Any server accepts calls and forwards them to the distinguished proposer."""

    @rpcfw.method(timeout_s=10.0)
    async def propose(self, value: Value) -> int:
        """Propose a value and return the slot for which it was chosen.

        After an error, the value may still be chosen. To retry safely, include an ID in the value so that you can
        detect duplicates.
        """
        ...
