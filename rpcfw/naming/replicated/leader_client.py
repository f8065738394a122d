"""Sends a member's requests to the current leader."""

from __future__ import annotations  # `inspect.signature` would fail on the names under TYPE_CHECKING

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING

from rpcfw._client.client import Client
from rpcfw._core.call import outside_call
from rpcfw._core.runtime.shielding import shielded
from rpcfw.errors import Code, RpcError
from rpcfw.naming.interface import Granted
from rpcfw.naming.replicated.contract import RegistryLeader, Renewal

if TYPE_CHECKING:
    from rpcfw.raft import Member


_POLL_S = 0.05
"""The polling interval for leader changes, in case the leader hangs and is replaced during a request."""
_REQUEST_ERRORS = (
    Code.ABORTED,
    Code.FAILED_PRECONDITION,
    Code.INVALID_ARGUMENT,
    Code.RESOURCE_EXHAUSTED,
)
"""Errors about the request itself, which are passed on to the client."""
_BATCH_S = 0.05
_MAX_BATCH = 1000
"""The largest number of renewals in one message."""


class LeaderClient:
    """Forwards idempotent requests to the Raft leader, and retries them if the leader changes.

    Args:
        member: the Raft member, used to find the leader.
        own: this member's own service, used while it is the leader.
        clients: clients for the other members, by address.
    """

    def __init__(self, member: Member, own: RegistryLeader, clients: Mapping[str, Client]) -> None:
        self._member = member
        self._own = own
        self._clients = clients
        self._stubs = {address: client.stub(RegistryLeader) for address, client in clients.items()}

    async def ask[T](self, question: Callable[[RegistryLeader], Awaitable[T]], patience_s: float) -> T:
        """Send a request to the leader.

        Raises:
            RpcError: with code UNAVAILABLE if no leader responds within `patience_s` seconds, or the error that the
                leader returned.
        """
        loop = asyncio.get_running_loop()
        ends_at = loop.time() + patience_s
        while True:
            status = self._member.status
            leader = self._own if status.leader == status.address else self._stubs.get(status.leader or "")
            if leader is not None:
                asking = asyncio.ensure_future(question(leader))
                try:
                    while not asking.done() and self._member.status.leader == status.leader:
                        await asyncio.wait([asking], timeout=min(_POLL_S, max(0.0, ends_at - loop.time())))
                        if loop.time() >= ends_at:
                            break
                    if asking.done():
                        return asking.result()
                except RpcError as error:
                    # Any other error, such as a redirect or a lost connection, is retried until `ends_at`.
                    if error.code in _REQUEST_ERRORS:
                        raise RpcError(error.code, error.message) from None
                finally:
                    asking.cancel()
                    await asyncio.wait([asking])
            if loop.time() >= ends_at:
                raise RpcError(Code.UNAVAILABLE, self._no_leader_message(status.voters))
            await asyncio.sleep(_POLL_S)

    def _no_leader_message(self, voters: tuple[str, ...]) -> str:
        majority = len(voters) // 2 + 1
        return (
            f"the registry member {self._member.status.address} has no leader and cannot accept changes; "
            f"at least {majority} of {', '.join(voters)} must be running and able to reach each other"
        )

    async def close(self) -> None:
        """Close the connections to the other members."""
        for client in self._clients.values():
            await client.close()


class Renewals:
    """Collects the lease renewals that this member receives and forwards them to the leader in batches.

    Every server sends its lease renewals to every member. Without batching, each would need its own call to the leader.
    """

    def __init__(self, leader_client: LeaderClient, patience_s: float) -> None:
        self._leader_client = leader_client
        self._patience_s = patience_s
        self._batch: list[Renewal] = []
        self._batch_task: asyncio.Task[list[Granted | None]] | None = None
        self._tasks: set[asyncio.Task[list[Granted | None]]] = set()

    async def renew(self, lease: str, number: int) -> Granted | None:
        """Renew a lease as part of the next batch. Raises `RpcError` if no leader responds."""
        if self._batch_task is None or len(self._batch) >= _MAX_BATCH:
            self._batch = []
            with outside_call():  # the batch must not inherit one caller's deadline
                self._batch_task = asyncio.create_task(self._send(self._batch))
            self._tasks.add(self._batch_task)
            self._batch_task.add_done_callback(self._on_batch_done)
        place, sending = len(self._batch), self._batch_task
        self._batch.append(Renewal(lease, number))
        return (await shielded(sending))[place]

    async def _send(self, renewals: list[Renewal]) -> list[Granted | None]:
        await asyncio.sleep(_BATCH_S)
        # Close this batch to further renewals, unless it became full and `renew` has already started another.
        if self._batch is renewals:
            self._batch_task = None
        return await self._leader_client.ask(lambda leader: leader.renew(renewals), self._patience_s)

    def _on_batch_done(self, task: asyncio.Task[list[Granted | None]]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            task.exception()  # mark the exception as retrieved

    async def close(self) -> None:
        """Stop forwarding renewals to the leader."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
