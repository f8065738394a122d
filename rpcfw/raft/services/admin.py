"""The service that `rpcfw raft` calls to inspect and operate a cluster."""

import asyncio
from collections.abc import AsyncIterator

import rpcfw
from rpcfw._client.url_options import client_endpoint
from rpcfw.raft.member import Member, Status
from rpcfw.raft.services.replica import Replica

_CHUNK_BYTES = 256 * 1024


@rpcfw.service("raft.Admin")
class Admin:
    """Operates the cluster of a member. Except for `status`, methods redirect the caller to the leader.

    `rpcfw.raft.serve` includes this service. If you serve it yourself, restrict it with
    `Login(..., rules={Admin: requires("raft-admin")})`.

    Example:
        ```python
        rpcfw.serve(service, member.service, Admin(member), lifespan=member, listen=address)
        ```
    """

    def __init__(self, member: Member) -> None:
        self._member = member
        self._changing = asyncio.Lock()
        # `rpcfw.raft.serve` sets this for a replicated service. It stays None for a custom state machine.
        self._replica: Replica | None = None

    @rpcfw.idempotent
    async def status(self) -> Status:
        """Return the status of this member."""
        return self._member.status

    @rpcfw.idempotent
    async def add(self, address: str) -> None:
        """Add a running member as a voter."""
        try:
            client_endpoint(address)
        except ValueError as error:
            raise rpcfw.RpcError(rpcfw.Code.INVALID_ARGUMENT, str(error), executed=False) from None
        async with self._changing:
            # `read` redirects the caller unless this member is the leader, so the membership below is current.
            await self._member.read()
            if self._replica is not None:
                await self._replica._roster.check_new(address)
            status = self._member.status
            await self._member.change_members({*status.voters, address}, {*status.learners} - {address})

    async def remove(self, address: str) -> None:
        """Remove a voter or a learner."""
        async with self._changing:
            await self._member.read()
            status = self._member.status
            if address not in (*status.voters, *status.learners):
                message = f"{address} is not a member; the voters are {', '.join(status.voters)}"
                raise rpcfw.RpcError(rpcfw.Code.NOT_FOUND, message, executed=False)
            await self._member.change_members({*status.voters} - {address}, {*status.learners} - {address})

    @rpcfw.idempotent
    async def transfer(self, address: str) -> None:
        """Transfer leadership to a voter."""
        await self._member.transfer(address)

    async def backup(self) -> AsyncIterator[bytes]:
        """Stream a backup that includes every acknowledged command."""
        await self._member.read()
        state = await (self._replica or self._member).backup()
        for start in range(0, len(state), _CHUNK_BYTES):
            yield state[start : start + _CHUNK_BYTES]
