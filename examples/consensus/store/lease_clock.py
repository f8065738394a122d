"""Expire leases that were not renewed in time. The leader tracks their deadlines and proposes a command to end them.

The deadlines are not replicated, so a new leader restarts each lease's TTL. A lease may therefore last longer than its
holder expects, but never shorter.
"""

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
    """Tracks lease deadlines on one member."""

    def __init__(self, member: Member, machine: StoreMachine, watchers: Watchers) -> None:
        self._member = member
        self._machine = machine
        self._watchers = watchers
        self._ends_at: dict[int, float] = {}
        self._term = 0
        """The term in which this member is the leader, or 0 if it is not the leader."""

    async def run(self) -> None:
        """Check for expired leases periodically until cancelled."""
        loop = asyncio.get_running_loop()
        async with asyncio.TaskGroup() as tasks:
            while True:
                await asyncio.sleep(LOOK_S)
                for lease in self._over(loop.time()):
                    tasks.create_task(self._end(lease))

    def _over(self, now: float) -> list[int]:
        """Return the expired leases if this member is the leader."""
        self._check_term()
        if not self._term:
            return []
        known = self._ends_at
        self._ends_at = {
            number: known.get(number, now + lease.ttl_s) for number, lease in self._machine.leases.items()
        }
        return [number for number, ends_at in self._ends_at.items() if ends_at <= now]

    def _check_term(self) -> None:
        """Reset all deadlines in a new term, because another leader may have renewed the leases."""
        status = self._member.status
        term = status.term if status.leader == status.address else 0
        if term != self._term:
            self._term = term
            self._ends_at.clear()
            self._watchers.tell(None)

    async def _end(self, lease: int) -> None:
        """Try to end a lease, with a short timeout.

        `propose` may wait for a leader. If this member lost the leadership and regained it, the lease could have been
        renewed in between. The timeout rules that out, because two elections take longer.
        """
        with contextlib.suppress(rpcfw.RpcError, TimeoutError):
            async with asyncio.timeout(LOOK_S):
                await self._member.propose(Sessions.plain(encode(End(lease))))

    def renew(self, lease: int, heard_at: float) -> None:
        """Renew a lease. Call this after `Member.read`, which confirms that this member is still the leader.

        Raises:
            LeaseEnded: the lease has ended, or has expired and is about to be ended.
        """
        self._check_term()
        now = asyncio.get_running_loop().time()
        found = self._machine.leases.get(lease)
        if found is None or self._ends_at.get(lease, now + 1) <= now:
            raise LeaseEnded(lease)
        self._ends_at[lease] = max(self._ends_at.get(lease, now + found.ttl_s), heard_at + found.ttl_s)
