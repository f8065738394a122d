"""Decides whether a member's state machine may be read without asking the leader.

The commit index is not stored, so a restarted member has only its last snapshot until it hears from a leader.
"""

import asyncio

import rpcfw
from rpcfw.raft.core import AppendEntries, Heartbeat
from rpcfw.raft.driver import TICK_S, Driver

_WAIT_S = 2.0


class StaleReads:
    """Tracks whether a member has caught up since it started."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._leader_commit = 0
        self._needed: int | None = None  # the log index to apply before the first read

    def on_message(self, message: AppendEntries | Heartbeat) -> None:
        """Record the commit index in a message from the leader, before the node handles the message."""
        if self._needed is None and message.term >= self._driver.node.term:
            self._leader_commit = max(self._leader_commit, message.commit)

    def update(self) -> None:
        """Check whether the node has learned the cluster's commit index."""
        node = self._driver.node
        # A new leader's commit index may be outdated until an entry of its own term is committed, so every member waits
        # for such an entry. A follower's `node.commit` only covers the entries that it has received, so the index that
        # the leader reported may be higher.
        if self._needed is None and node.leader is not None and node.log.term_at(node.commit) == node.term:
            self._needed = max(node.commit, self._leader_commit)

    async def wait(self) -> None:
        """Wait until the member has caught up. Raises `Redirect` on timeout, or if the member was removed."""
        driver, loop = self._driver, asyncio.get_running_loop()
        end = loop.time() + _WAIT_S
        while not driver.knows_removal:
            self.update()
            if self._needed is not None and driver.application.applied >= self._needed:
                return
            if loop.time() >= end:
                why = f"{driver.node.id} has not caught up with a leader since it started; try another member"
                raise rpcfw.Redirect(driver.node.leader, why, retry_after_s=0.1)
            await asyncio.sleep(TICK_S)
        why = f"{driver.node.id} was removed from the cluster; try another member"
        raise rpcfw.Redirect(message=why, retry_after_s=0.1)
