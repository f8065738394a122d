"""Ends leases that were not renewed in time. Only the leader measures that; all end them by a replicated command.

Nothing of its measure is replicated: a new leader gives each lease its whole time anew. So a lease may live longer than
its holder is told, and never shorter.
"""

from __future__ import annotations

import asyncio
import contextlib

import rpcfw
from examples.consensus.store.commands import End, encode
from examples.consensus.store.contract import LeaseEnded
from examples.consensus.store.machine import StoreMachine
from examples.consensus.store.watchers import Watchers
from rpcfw.raft import Member, Sessions

LOOK_S = 0.1


class LeaseClock:
    """One member's view of the time that leases have left."""

    def __init__(self, member: Member, machine: StoreMachine, watchers: Watchers) -> None:
        self._member = member
        self._machine = machine
        self._watchers = watchers
        self._ends_at: dict[int, float] = {}
        self._term = 0
        """That this member leads; 0 for none."""

    async def run(self) -> None:
        """Look at all leases now and then, for ever."""
        loop = asyncio.get_running_loop()
        async with asyncio.TaskGroup() as tasks:
            while True:
                await asyncio.sleep(LOOK_S)
                for lease in self._over(loop.time()):
                    tasks.create_task(self._end(lease))

    def _over(self, now: float) -> list[int]:
        """The leases whose time is over, where this member leads."""
        self._check_term()
        if not self._term:
            return []
        known = self._ends_at
        self._ends_at = {
            number: known.get(number, now + lease.ttl_s) for number, lease in self._machine.leases.items()
        }
        return [number for number, ends_at in self._ends_at.items() if ends_at <= now]

    def _check_term(self) -> None:
        """Forget everything when another term has begun, in which others may have heard of the holders."""
        status = self._member.status
        term = status.term if status.leader == status.address else 0
        if term != self._term:
            self._term = term
            self._ends_at.clear()
            self._watchers.tell(None)

    async def _end(self, lease: int) -> None:
        """Have a lease end, now or not at all.

        `propose` may wait for a leader. Were that this member again, after another one, the holder might have been
        heard of there. But two elections take longer than this tries.
        """
        with contextlib.suppress(rpcfw.RpcError, TimeoutError):
            async with asyncio.timeout(LOOK_S):
                await self._member.propose(Sessions.plain(encode(End(lease))))

    def renew(self, lease: int, heard_at: float) -> None:
        """Renew a lease. Call this after `Member.read`, which makes sure that this member still leads.

        Raises:
            LeaseEnded: it has ended, or its time is over, so that the command that ends it may follow.
        """
        self._check_term()
        now = asyncio.get_running_loop().time()
        found = self._machine.leases.get(lease)
        if found is None or self._ends_at.get(lease, now + 1) <= now:
            raise LeaseEnded(lease)
        self._ends_at[lease] = max(self._ends_at.get(lease, now + found.ttl_s), heard_at + found.ttl_s)
