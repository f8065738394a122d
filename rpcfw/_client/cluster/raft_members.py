"""Learns the members of a Raft cluster when a client is redirected to a server that it does not know.

A single server cannot divert calls: a majority of the known members, and at least two, must list the new one.
"""

import asyncio
import dataclasses
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Protocol

from rpcfw._client.cluster.peer import Peer
from rpcfw._core.call import Call
from rpcfw._core.endpoint import Endpoint
from rpcfw._core.idempotency_keys import KEY
from rpcfw._core.interface import service, spec_of
from rpcfw._core.metadata import add_metadata
from rpcfw.errors import RpcError

_TIMEOUT_S = 1.0
_MAX_MEMBERS = 100


# One method of Raft's peer service. It is declared again because this layer cannot import `rpcfw.raft`.
@service("raft.Peer")
class _Members(Protocol):
    async def members(self) -> list[str]: ...


class RaftMembers:
    """The servers of a client that was given a fixed list of endpoints.

    Attributes:
        endpoints: the given endpoints, and the members that were learned from the cluster.
    """

    def __init__(self, given: Sequence[Endpoint]) -> None:
        self._given = given
        self._trusted = {endpoint.address for endpoint in given}
        self._asking = asyncio.Lock()
        self.endpoints = [*given]

    async def learn(self, target: str, call: Call, peers: Mapping[str, Peer]) -> None:
        """Ask the known members for the membership, and update `endpoints` if they confirm a redirect's target."""
        async with self._asking:
            quorum = max(2, len(self._trusted) // 2 + 1)
            if len(self._trusted) < quorum or any(target == known.address for known in self.endpoints):
                return
            deadline = min(call.deadline, asyncio.get_running_loop().time() + _TIMEOUT_S)
            # Reuse the call's metadata for authentication, but remove its idempotency key.
            credentials = add_metadata(call.metadata_bytes, {KEY: None})
            question = Call(spec_of(_Members).methods["members"], (), deadline, credentials)
            answers = await asyncio.gather(
                *(_ask(peers.get(each), question) for each in sorted(self._trusted))
            )
            votes = Counter(address for answer in answers for address in {*answer[:_MAX_MEMBERS]})
            if votes[target] < quorum:
                return
            members = [self._endpoint(address) for address in sorted(votes) if votes[address] >= quorum]
            learned = {endpoint.address: endpoint for endpoint in members if endpoint is not None}
            if target in learned:
                self._trusted = {*learned}
                # Keep all given endpoints, even if they are no longer members. For the same address, the given one
                # wins.
                self.endpoints = [*(learned | {known.address: known for known in self._given}).values()]

    def _endpoint(self, address: str) -> Endpoint | None:
        """Return a member's endpoint with the options of a given one, or None if none has the same scheme."""
        try:
            found = Endpoint.parse(address)
        except ValueError:
            return None
        similar = next((known for known in self._given if known.scheme == found.scheme), None)
        return None if similar is None else dataclasses.replace(found, labels=similar.labels)


async def _ask(peer: Peer | None, question: Call) -> list[str]:
    try:
        # `or ()` covers `DatagramChannel`, whose calls are typed as returning None. A Raft member returns a list.
        return [] if peer is None else [*(await peer.channel(question) or ())]
    except RpcError:
        return []
