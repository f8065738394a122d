"""Snapshots of the application: those that take the place of a long log, and those that members send each other.

A snapshot is sent over a connection of its own, so that heartbeats need not wait behind it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine

import rpcfw
from rpcfw.raft.contract import Peer, PeerReply
from rpcfw.raft.core import InstallSnapshot
from rpcfw.raft.driver import Driver
from rpcfw.raft.journal import Journal
from rpcfw.raft.machine import StateMachine
from rpcfw.raft.member_options import MemberOptions
from rpcfw.raft.peers import Peers

_PIECE_BYTES = 128 * 1024
_TRANSFER_S = 600.0
_SILENT_S = 5.0
_PATIENCE = 4
"""While a snapshot is sent, the entries after it are kept, until the log is this many times too long."""


class Snapshots:
    """Takes, sends and receives the snapshots of one member."""

    def __init__(
        self, driver: Driver, journal: Journal, machine: StateMachine, peers: Peers, options: MemberOptions
    ) -> None:
        self._driver = driver
        self._journal = journal
        self._machine = machine
        self._peers = peers
        self._options = options
        self._disk = asyncio.Lock()  # no state is removed while it is read
        self._compacted_bytes = 0
        self._compacting = False
        self._receiving = False
        self._sending: dict[str, asyncio.Task[None]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    # ---------------------------------------------------------------------------------------------- to shorten

    def on_applied(self) -> None:
        """Take a snapshot if the log has become too long."""
        size = self._driver.application.applied_bytes - self._compacted_bytes
        limit = self._options.compact_after_bytes
        if size >= limit and not self._compacting and (not self._sending or size >= _PATIENCE * limit):
            self._compacting = True
            self._begin(self._compact())

    async def _compact(self) -> None:
        async with self._disk:
            driver, keep = self._driver, self._options.keep_entries
            self._compacted_bytes = driver.application.applied_bytes
            if (
                driver.application.applied > driver.node.log.snapshot.index
            ):  # the leader may just have sent one
                snapshot = driver.node.snapshot_at(driver.application.applied)
                await self._journal.compact(snapshot, self._machine.save(), first=snapshot.index - keep)
                if snapshot.index > driver.node.log.snapshot.index:
                    driver.node.compact(snapshot, keep)
            self._compacting = False

    # ------------------------------------------------------------------------------------------------- to send

    def send(self, to: str, message: InstallSnapshot) -> None:
        """Send a member the latest snapshot, if that is not under way."""
        if to not in self._sending:
            self._sending[to] = self._begin(self._send(to, message))

    async def _send(self, to: str, message: InstallSnapshot) -> None:
        try:
            async with self._disk:
                snapshot = self._driver.node.log.snapshot
                state = await self._journal.load_state(snapshot) or b""
            message = InstallSnapshot(message.term, message.sender, snapshot)
            try:
                async with asyncio.timeout(_TRANSFER_S), self._peers.open(to) as client:
                    answer = await client.stub(Peer).install_snapshot(message, _pieces(state))
            except (rpcfw.RpcError, TimeoutError):
                return  # the leader asks for it again
            self._driver.take(answer)
        finally:
            del self._sending[to]

    # ---------------------------------------------------------------------------------------------- to receive

    async def receive(self, message: InstallSnapshot, pieces: AsyncIterator[bytes]) -> PeerReply:
        """Take the leader's snapshot, once all of it is on the disk."""
        if self._receiving:
            raise rpcfw.RpcError(rpcfw.Code.RESOURCE_EXHAUSTED, "another snapshot is being received")
        self._receiving = True
        try:
            state = await self._collected(pieces)
            async with self._disk:
                if message.snapshot.index > self._driver.node.log.snapshot.index:
                    await self._journal.save_state(message.snapshot, state)
            return await self._driver.answer(message, state)
        except OSError as error:
            self._driver.fail(error)
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, f"the disk has failed: {error}") from error
        finally:
            self._receiving = False

    async def _collected(self, pieces: AsyncIterator[bytes]) -> bytes:
        """All of a state. Raises RpcError when its sender is silent, or it is too large."""
        state, most = bytearray(), self._options.max_state_bytes
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(_SILENT_S) as limit:
                async for piece in pieces:
                    limit.reschedule(loop.time() + _SILENT_S)
                    state += piece
                    if len(state) > most:
                        why = f"the leader's state has more than max_state_bytes={most}"
                        raise rpcfw.RpcError(rpcfw.Code.FAILED_PRECONDITION, why)
        except TimeoutError:
            raise rpcfw.RpcError(
                rpcfw.Code.DEADLINE_EXCEEDED, "the rest of the snapshot does not come"
            ) from None
        return bytes(state)

    # --------------------------------------------------------------------------------------------------- tasks

    def _begin(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._driver.fail(error)

    async def close(self) -> None:
        """End what is under way."""
        tasks = [*self._tasks]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _pieces(state: bytes) -> AsyncIterator[bytes]:
    for start in range(0, len(state), _PIECE_BYTES):
        yield state[start : start + _PIECE_BYTES]
