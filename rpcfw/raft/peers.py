"""The other members: a client for each, and messages as calls whose replies come back as messages.

The protocol tolerates lost messages, so no call is repeated. The options are for peers: one that comes back is needed
at once, and one without power must not hold up anything.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable
from typing import Any

import rpcfw
from rpcfw._core.text.logs import get_logger
from rpcfw.raft.contract import Peer, PeerReply
from rpcfw.raft.core import AppendEntries, Heartbeat, Message, RequestVote, TimeoutNow

logger = get_logger("rpcfw_raft")

CALL_S = 1.0
"""A later reply is of no use: heartbeats have told the same by then."""
OPTIONS = rpcfw.ConnectionOptions(
    attempt_s=0.3,  # a host without power refuses no connection
    first_backoff_s=0.05,  # a member that comes back is needed at once
    max_backoff_s=0.2,
    keepalive_s=1.5,  # servers allow one ping a second, by their own clocks
    keepalive_timeout_s=0.5,
    idle_s=10.0,  # followers call each other in elections only
)
_MOST_CALLS = 128
"""In progress to one member; what is more is lost. `Options.max_in_flight` bounds those with entries."""
_PASSING = (rpcfw.Code.UNAVAILABLE, rpcfw.Code.DEADLINE_EXCEEDED, rpcfw.Code.CANCELLED)
"""What happens to messages; any other error needs somebody to do something."""
_PRIORITY = {":priority": "critical"}
"""A server that is overloaded refuses its clients before it lets its cluster fall apart."""

_METHODS: dict[type, Callable[[Peer, Any], Awaitable[PeerReply]]] = {
    AppendEntries: lambda peer, message: peer.append_entries(message),
    Heartbeat: lambda peer, message: peer.heartbeat(message),
    RequestVote: lambda peer, message: peer.request_vote(message),
    TimeoutNow: lambda peer, message: peer.timeout_now(message),
}


class Peers:
    """Sends messages to members by their addresses.

    Args:
        connect: makes a client, as `rpcfw.connect` does.
        deliver: is given each answer.
    """

    def __init__(self, connect: Callable[..., rpcfw.Client], deliver: Callable[[PeerReply], None]) -> None:
        self._connect = connect
        self._deliver = deliver
        self._links: dict[str, _Link] = {}
        self._context = (
            contextvars.copy_context()
        )  # not that of a call being served, whose deadline is none of ours

    def send(self, to: str, message: Message) -> None:
        """Send a message, if too many others are not under way."""
        link = self._links.get(to)
        if link is None:
            link = self._links[to] = _Link(to, self.open(to))
        if len(link.calls) < _MOST_CALLS:
            call = asyncio.get_running_loop().create_task(self._call(link, message), context=self._context)
            link.calls.add(call)
            call.add_done_callback(link.calls.discard)

    def open(self, to: str) -> rpcfw.Client:
        """A new client of a member."""
        return self._connect(to, timeout_s=CALL_S, retry=None, options=OPTIONS)

    async def _call(self, link: _Link, message: Message) -> None:
        try:
            answer = await _METHODS[type(message)](link.peer, message)
        except rpcfw.RpcError as error:
            if error.code not in (*_PASSING, *link.told):
                link.told.add(error.code)
                logger.error("%s does not work with this member: %s", link.address, error)
            return
        self._deliver(answer)

    async def close(self) -> None:
        """End all calls and connections."""
        links, self._links = self._links, {}
        calls = [call for link in links.values() for call in link.calls]
        for call in calls:
            call.cancel()
        await asyncio.gather(*calls, return_exceptions=True)
        for link in links.values():
            await link.client.close()


class _Link:
    """One member, and the calls to it that are in progress."""

    def __init__(self, address: str, client: rpcfw.Client) -> None:
        self.address = address
        self.client = client
        self.peer = rpcfw.with_options(client.stub(Peer), metadata=_PRIORITY)
        self.calls: set[asyncio.Task[None]] = set()
        self.told: set[rpcfw.Code] = set()
