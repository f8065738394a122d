"""`RegistryMember`, the `NameService` of one member of a replicated registry.

A member serves server lists from its local copy, even when it has lost contact with the other members. It then marks
the lists as possibly incomplete. A stale list is better than none, because clients check which servers respond. Changes
and name lookups go through the leader.
"""

from __future__ import annotations  # `inspect.signature` would fail on the names under TYPE_CHECKING

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING

from rpcfw._client.client import Client
from rpcfw._core.runtime.rng import new_rng
from rpcfw.errors import Code, RpcError
from rpcfw.naming.interface import Answer, Bound, Claim, Granted, NameService, Snapshot, Terms
from rpcfw.naming.limits import RegistryLimits
from rpcfw.naming.replicated.contract import Request
from rpcfw.naming.replicated.leader import POLL_INTERVAL_S, Leader, RegistryClock
from rpcfw.naming.replicated.leader_client import LeaderClient, Renewals
from rpcfw.naming.replicated.machine import RegistryMachine
from rpcfw.naming.requests import bound, checked, client_of_call
from rpcfw.naming.streams import RegistryStatus, Streams

if TYPE_CHECKING:
    from rpcfw.raft import Member

_WRITE_TIMEOUT_S = 4.0
"""How long a change waits for a leader. An election takes about two seconds, and clients wait five."""
_READ_TIMEOUT_S = 3.0
"""How long a name lookup waits for a leader before it uses this member's local data."""
_ISOLATED_AFTER_S = 3.0
"""After this time without a leader, a member's data may be incomplete."""
_AGE_PENALTY_S = 86_400.0
"""Added to the age of registrations at a member without a leader, so that clients prefer those of other members."""


class RegistryMember(NameService):
    """The `NameService` implementation of one member of a replicated registry.

    Args:
        member: the Raft member, which must not be started yet.
        machine: the replicated state.
        clients: clients for the other members, by address.
        lease_s: the lease duration in seconds while this member is the leader.
        bounds: the registry's limits while this member is the leader. The stream limits always apply to this member.

    Attributes:
        leader: the service that the other members call while this member is the leader.
    """

    def __init__(
        self,
        member: Member,
        machine: RegistryMachine,
        clients: Mapping[str, Client],
        lease_s: float,
        bounds: RegistryLimits,
    ) -> None:
        self._member = member
        self._machine = machine
        self._clock = RegistryClock()
        self.leader = Leader(member, machine, self._clock, lease_s, bounds)
        self._leader_client = LeaderClient(member, self.leader, clients)
        self._renewals = Renewals(self._leader_client, _WRITE_TIMEOUT_S)
        self._streams = Streams(f"{new_rng().getrandbits(64):016x}", bounds, self._status)
        self._applied = asyncio.Event()
        self._is_current = False
        machine.changed, machine.applied = self._streams.wake, self._on_applied

    # ------------------------------------------------------------------------------------------------ changes

    async def register(
        self, lease: str, number: int, registrations: list[str], names: list[Claim]
    ) -> Granted:
        """Validate a registration request and forward it to the leader. See `NameService.register`."""
        checked(lease, registrations, names)
        request = Request(client_of_call(), lease, number, registrations, names)
        return await self._leader_client.ask(lambda leader: leader.register(request), _WRITE_TIMEOUT_S)

    async def renew(self, lease: str, number: int) -> Granted | None:
        """Forward a lease renewal to the leader. Returns None if the lease or sequence number is unknown."""
        return await self._renewals.renew(lease, number)

    async def withdraw(self, lease: str, number: int) -> None:
        """Remove all registrations and name bindings that belong to a lease."""
        await self.register(lease, number, [], [])

    async def unbind(self, name: str) -> bool:
        """Remove a name binding. Returns False if the name was not bound.

        If the request to the leader is retried, a newer binding of the same name is not removed.
        """
        await self._catch_up(_WRITE_TIMEOUT_S)
        holder = self._machine.table.holder(name)
        if holder is not None:
            await self._leader_client.ask(lambda leader: leader.unbind(name, *holder), _WRITE_TIMEOUT_S)
        return holder is not None

    # ------------------------------------------------------------------------------------------------ reading

    def session(self) -> AsyncIterator[Terms]:
        """Yield this member's instance ID and the lease duration once, then keep the stream open until shutdown."""
        return self._streams.session(self._machine.table.lease_s)

    def watch(self, service: str, run: str = "", revision: int = -1) -> AsyncIterator[Snapshot]:
        """Yield all registrations of a service, immediately and after each change."""
        return self._streams.watch(self._machine.table, service, run, revision)

    async def services(self) -> list[str]:
        """Return the names of all services that have registrations."""
        return self._machine.table.services()

    async def find(self, name: str) -> Answer:
        """Find the server that a name is bound to."""
        status = await self._synced_status()
        binding = self._machine.table.names.get(name)
        return Answer(bound(name, binding, status.now) if binding else None, status.settling_s)

    async def names(self) -> list[Bound]:
        """Return all bound names with their servers."""
        now = (await self._synced_status()).now
        return [bound(name, binding, now) for name, binding in sorted(self._machine.table.names.items())]

    async def _synced_status(self) -> RegistryStatus:
        """Synchronize with the leader if it is reachable, and return this member's status."""
        try:
            await self._catch_up(_READ_TIMEOUT_S)
        except RpcError:
            return self._isolated_status()
        return self._status()

    # ------------------------------------------------------------------------------------------------ status

    def _status(self) -> RegistryStatus:
        if not self._is_current:
            return self._isolated_status()
        now = self._clock.now()  # time since the first leader started and servers began to register
        # A new registry's data may be incomplete until servers have had one lease duration to register.
        return RegistryStatus(now, settling_s=max(0.0, self._machine.table.lease_s - now))

    def _isolated_status(self) -> RegistryStatus:
        return RegistryStatus(
            self._clock.now() + _AGE_PENALTY_S, settling_s=self._machine.table.lease_s, is_alone=True
        )

    async def _catch_up(self, patience_s: float) -> None:
        """Wait until this member has applied all committed changes. Raises `RpcError` on failure or timeout."""
        position = await self._leader_client.ask(lambda leader: leader.position(), patience_s)
        self._clock.update(position.clock)
        try:
            async with asyncio.timeout(patience_s):
                while self._machine.count < position.count:
                    self._applied.clear()
                    await self._applied.wait()
        except TimeoutError:
            message = "this registry member is lagging behind the leader; try another member"
            raise RpcError(Code.UNAVAILABLE, message) from None

    def _on_applied(self, lease: str) -> None:
        self._clock.update(self._machine.clock)
        self._applied.set()
        if lease:
            self.leader.granted(lease)

    # ------------------------------------------------------------------------------------------------ lifetime

    @contextlib.asynccontextmanager
    async def living(self) -> AsyncIterator[None]:
        """Run the background tasks. Enter this context manager after the Raft member has started."""
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [
                    group.create_task(self.leader.expire_leases()),
                    group.create_task(self._check_contact()),
                ]
                yield
                for task in tasks:
                    task.cancel()
        finally:
            await self._renewals.close()
            await self._leader_client.close()

    async def _check_contact(self) -> None:
        """Monitor whether this member can reach the rest of its cluster, and notify watching clients of changes."""
        loop = asyncio.get_running_loop()
        last_contact_at = notified_at = loop.time()
        while True:
            now, was_current = loop.time(), self._is_current
            if self._member.status.leader is not None:
                last_contact_at = now
                if not was_current:
                    self._is_current = await self._try_catch_up()
            elif now - last_contact_at > _ISOLATED_AFTER_S:
                self._is_current = False
            # Clients treat the list of an isolated member as incomplete for only one lease duration. The member
            # therefore resends its status every `resend_s`, before clients would consider the list complete.
            resend_s = self._machine.table.lease_s / 2
            if self._is_current != was_current or (not self._is_current and now - notified_at > resend_s):
                notified_at = now
                self._streams.refresh()
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _try_catch_up(self) -> bool:
        try:
            await self._catch_up(_WRITE_TIMEOUT_S)
        except RpcError:
            return False
        return True

    async def end(self) -> None:
        """End all streams, so that they do not delay a graceful shutdown."""
        self._streams.end()
