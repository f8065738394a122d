"""The leader's role in a replicated registry: it receives renewals and expires leases.

Renewals are kept in memory and not logged, so they need no disk write. A new leader resets the expiry time of every
lease, so no healthy server is removed after an election.
"""

from __future__ import annotations  # `inspect.signature` would fail on the names under TYPE_CHECKING

import asyncio
import contextlib
import itertools
import math
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from rpcfw._core.call import outside_call
from rpcfw._core.runtime.shielding import shielded
from rpcfw.errors import Redirect, RpcError
from rpcfw.naming.interface import Granted, Refusal
from rpcfw.naming.limits import RegistryLimits
from rpcfw.naming.replicated.commands import FORMAT, Command, Expire, Lead, Register, Renew, Unbind, encode
from rpcfw.naming.replicated.contract import Position, RegistryLeader, Renewal, Request

if TYPE_CHECKING:
    from rpcfw.naming.replicated.machine import RegistryMachine
    from rpcfw.raft import Member

POLL_INTERVAL_S = 0.1
"""The polling interval for leader changes and expired leases."""
_MAX_LATENESS_S = 0.2
"""If a check is late by more than this many seconds, the process is assumed to have been paused or blocked."""
_NO_TERM = -1


class RegistryClock:
    """A cluster-wide clock that measures the seconds since a replicated registry elected its first leader.

    Each member estimates the time from the timestamps in the messages it receives. Because of network delay, each
    timestamp is a lower bound, so the highest estimate is used. Only clock drift can put the estimate ahead of the
    leader's clock.
    """

    def __init__(self) -> None:
        self._ahead_s = -math.inf

    def update(self, time: float) -> None:
        """Advance the clock to a timestamp from a message."""
        self._ahead_s = max(self._ahead_s, time - asyncio.get_running_loop().time())

    def now(self) -> float:
        """Return the estimated cluster time in seconds, or 0 if no timestamp has been received yet."""
        return max(0.0, asyncio.get_running_loop().time() + self._ahead_s)


class Leader(RegistryLeader):
    """Implements the `RegistryLeader` service while this member is the leader.

    Args:
        member: the Raft member.
        machine: the replicated state.
        clock: the registry's clock.
        lease_s: the lease duration in seconds while this member is the leader.
        bounds: the registry's limits while this member is the leader.
    """

    def __init__(
        self,
        member: Member,
        machine: RegistryMachine,
        clock: RegistryClock,
        lease_s: float,
        bounds: RegistryLimits,
    ) -> None:
        self._member = member
        self._machine = machine
        self._clock = clock
        self._lease_s = lease_s
        self._bounds = bounds
        self._ready_term = _NO_TERM  # the term in which this member's `Lead` command was applied
        self._begin_lock = asyncio.Lock()
        self._expires_at: dict[str, float] = {}  # in expiry order, since all leases have the same duration
        # The leases whose `Expire` command is being proposed. A renewal in memory could not stop that command, so
        # requests for these leases go through the log.
        self._expiring: set[str] = set()
        # The commands that are being proposed. Each key starts with the command's lease ID.
        self._in_progress: dict[tuple[Any, ...], asyncio.Task[Any]] = {}

    # ------------------------------------------------------------------------------------------- requests

    async def register(self, request: Request) -> Granted:
        """Replace all registrations and name bindings that belong to a lease.

        If a client sends the same request to several members, it is written to the Raft log only once.
        """
        await self._ensure_leading()
        lease = request.lease
        number = request.number
        texts = request.registrations
        names = request.names
        if lease not in self._expiring and self._machine.table.is_unchanged(lease, number, texts, names):
            self._extend_lease(lease)
            return Granted(self._lease_s)
        command = Register(self._clock.now(), request.client, lease, number, texts, names)
        refused = await self._propose_once((lease, number, *texts, *names), command)
        return Granted(self._lease_s, refused)

    async def renew(self, renewals: list[Renewal]) -> list[Granted | None]:
        """Renew several leases and return the result for each lease."""
        await self._ensure_leading()
        return await asyncio.gather(*(self._renew(one.lease, one.number) for one in renewals))

    async def _renew(self, lease: str, number: int) -> Granted | None:
        # `refused` lists the names that the lease has lost. None means that the lease or its number is unknown.
        refused: list[Refusal] | None = self._machine.table.taken_from(lease, number)
        if refused is None:
            return None
        if not self._machine.table.has_all_registrations(lease):
            return None  # the client then registers again, which checks the limits
        if lease not in self._expiring:
            self._extend_lease(lease)
        else:
            # Only a log command can be ordered after a pending `Expire`.
            refused = await self._propose_once((lease, number), Renew(self._clock.now(), lease, number))
        return Granted(self._lease_s, refused) if refused is not None else None

    async def unbind(self, name: str, lease: str, number: int) -> None:
        """Remove a name binding, but only if its lease ID and sequence number match the given values."""
        await self._ensure_leading()
        await self._propose(Unbind(name, lease, number))

    async def position(self) -> Position:
        """Return the current Raft log position, after confirming that this member is still the leader."""
        await self._ensure_leading()
        await self._member.read()
        return Position(self._machine.count, self._clock.now())

    async def _propose_once(self, key: tuple[Any, ...], command: Command) -> Any:
        """Append a command to the Raft log and return its result.

        If an identical command is already in progress, wait for that command instead of appending a duplicate.
        """
        task = self._in_progress.get(key)
        if task is None:
            with outside_call():  # other callers may wait for it after this one is cancelled
                task = self._in_progress[key] = asyncio.create_task(self._propose(command))
            task.add_done_callback(lambda task: self._finished(key, task))
        return await shielded(task)

    def _finished(self, key: tuple[Any, ...], task: asyncio.Task[Any]) -> None:
        del self._in_progress[key]
        if not task.cancelled():
            task.exception()  # mark the exception as retrieved

    async def _propose(self, command: Command) -> Any:
        return await self._member.propose(encode(command))

    # ------------------------------------------------------------------------------------------- leading

    def leads(self) -> bool:
        """Return whether this member is the Raft leader, according to its local state."""
        status = self._member.status
        return status.leader == status.address

    async def _ensure_leading(self) -> None:
        """Ensure that this member is the leader and is ready for requests. Raises `Redirect` otherwise."""
        while True:
            status = self._member.status
            if status.leader != status.address:
                raise Redirect(status.leader, retry_after_s=POLL_INTERVAL_S)
            if self._ready_term == status.term:
                return
            async with self._begin_lock:
                if self._ready_term != self._member.status.term:
                    await self._begin_term(status.term)

    async def _begin_term(self, term: int) -> None:
        # Once this command is applied, everything that earlier leaders confirmed is applied too.
        await self._propose(Lead(self._clock.now(), self._lease_s, self._bounds, FORMAT))
        self._expires_at = dict.fromkeys(self._machine.table.leases, self._end_of_lease())
        self._expiring.clear()
        self._ready_term = term

    def granted(self, lease: str) -> None:
        """Reset the expiry time of a lease that has just been granted or renewed through the Raft log."""
        if self._ready_term != _NO_TERM:
            self._extend_lease(lease)

    def _extend_lease(self, lease: str) -> None:
        self._expires_at.pop(lease, None)
        self._expires_at[lease] = self._end_of_lease()

    def _end_of_lease(self) -> float:
        return asyncio.get_running_loop().time() + self._lease_s

    # ------------------------------------------------------------------------------------------- expiry

    async def expire_leases(self) -> None:
        """Remove expired leases whenever this member is the leader. Runs until cancelled."""
        loop = asyncio.get_running_loop()
        extends_leases = False
        try:
            while True:
                due = loop.time() + POLL_INTERVAL_S
                await asyncio.sleep(POLL_INTERVAL_S)
                if not self.leads():
                    self._ready_term = _NO_TERM
                    self._expires_at.clear()
                    continue
                # After this process was paused, renewals are still unread, so all leases are extended. That never
                # happens twice in a row, or a leader that is always late would never expire a lease.
                was_paused = loop.time() - due > _MAX_LATENESS_S
                extended_last_time = extends_leases
                extends_leases = was_paused and not extended_last_time
                with contextlib.suppress(RpcError):  # retried by the next check or the next leader
                    await self._ensure_leading()
                    if extends_leases:
                        self._expires_at = dict.fromkeys(self._expires_at, self._end_of_lease())
                    await self._expire(loop.time())
        finally:
            for task in self._in_progress.values():
                task.cancel()
            await asyncio.gather(*self._in_progress.values(), return_exceptions=True)

    async def _expire(self, now: float) -> None:
        # Skip the leases with a pending `Register` or `Renew` command, which is about to extend them.
        busy = {key[0] for key in self._in_progress}
        ended = [lease for lease in self._expired_leases(now) if lease not in busy]
        if not ended:
            return
        for lease in ended:
            del self._expires_at[lease]
        self._expiring.update(ended)
        try:
            await self._propose(Expire(ended))
        except RpcError:
            # Track these leases again, so that a later check expires them. A lease that was renewed keeps its new time.
            # The others go to the end of `_expires_at`, out of order, which can delay their expiry by up to `lease_s`.
            for lease in ended:
                self._expires_at.setdefault(lease, now)
            raise
        finally:
            self._expiring.difference_update(ended)

    def _expired_leases(self, now: float) -> Iterator[str]:
        return itertools.takewhile(lambda lease: self._expires_at[lease] <= now, self._expires_at)
