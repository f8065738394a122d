"""Redirects callers of other members to the leader.

A call that comes during an election is held until there is a leader, so that its client need not try again.
"""

from __future__ import annotations

import asyncio

import rpcfw
from rpcfw.raft.core import Node, Role

_RETRY_AFTER_S = 0.05
_HELD_S = 1.0
_MOST_HELD = 10_000
_WHY_NONE = "an election is under way, or this member cannot reach the others"


class Redirects:
    """Sends callers of one member on to the leader."""

    def __init__(self, node: Node, heartbeat_ticks: int) -> None:
        self._node = node
        self._silence_ticks = heartbeat_ticks + 2
        self._held: set[asyncio.Future[None]] = set()

    @property
    def leader(self) -> str | None:
        """The leader, if there are signs that it lives."""
        node = self._node
        if node.role is Role.LEADER:
            return node.asked_successor if node.successor else node.id
        return node.leader if node.silence <= self._silence_ticks else None

    async def find(self) -> None:
        """Return if this member leads, perhaps after a while. Otherwise raise the `Redirect` for its caller."""
        if self.leader is None and len(self._held) < _MOST_HELD:
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._held.add(waiter)
            try:
                async with asyncio.timeout(_HELD_S):
                    await waiter
            except TimeoutError:
                pass
            finally:
                self._held.discard(waiter)
        leader = self.leader
        if leader != self._node.id:
            why = "" if leader else f"{self._node.id} knows no leader: {self._node.obstacle or _WHY_NONE}"
            raise rpcfw.Redirect(leader, why, retry_after_s=_RETRY_AFTER_S)

    def look(self) -> None:
        """Something has happened that may have brought a leader."""
        if self._held and self.leader is not None:
            self.release()

    def release(self) -> None:
        """Hold nobody any longer."""
        for waiter in self._held:
            if not waiter.done():
                waiter.set_result(None)
