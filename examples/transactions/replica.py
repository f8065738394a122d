"""A coordinator replica. The leader makes the decisions, and the other replicas redirect callers to it.

    machine = LogMachine()
    member = Member(url, machine, FileStorage(folder), voters=urls)
    replica = Replica(Leadership(member), lambda: Coordinator(ReplicatedLog(member, machine), participants, schemes))

Each time a replica is elected, it creates a new `Coordinator` that resumes from the shared log.
"""

import asyncio
import logging
from collections.abc import Callable
from types import TracebackType
from typing import Protocol, Self

from examples.transactions import contract
from examples.transactions.contract import HistoryEntry, Status
from examples.transactions.coordinator import Coordinator
from examples.transactions.log import Superseded
from examples.transactions.machine import Outcome
from rpcfw.raft import Member

LOOK_S = 0.05
"""Interval between leadership checks."""
_logger = logging.getLogger("examples.transactions")


class Election(Protocol):
    """Determines which coordinator is the leader."""

    @property
    def is_won(self) -> bool:
        """Whether this coordinator believes that it is the leader."""
        ...

    async def check(self) -> None:
        """Confirm that this coordinator is the leader. Otherwise raise Redirect, with the leader's address if known."""
        ...


class Leadership:
    """An `Election` won by the coordinator whose Raft member is the leader."""

    def __init__(self, member: Member) -> None:
        self._member = member

    @property
    def is_won(self) -> bool:
        """See `Election`."""
        status = self._member.status
        return status.leader == status.address

    async def check(self) -> None:
        """See `Election`."""
        await self._member.read()


class Replica(contract.Coordinator):
    """A coordinator service with failover. Serve it instead of a `Coordinator`, and enter it after its election.

    Args:
        election: the election shared with the other replicas.
        coordinate: a factory that creates a coordinator with a new log object on the shared storage.
    """

    def __init__(self, election: Election, coordinate: Callable[[], Coordinator]) -> None:
        self._election = election
        self._coordinate = coordinate
        self._coordinator: Coordinator | None = None
        self._task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        """Start taking part in the election."""
        self._task = asyncio.create_task(self._stand())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Stop. Another replica resumes the unfinished transactions."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _stand(self) -> None:
        while True:
            if self._election.is_won:
                try:
                    await self._lead()
                except Superseded:
                    pass  # lost the leadership before it could start
                except Exception:
                    _logger.exception("this coordinator was elected but failed to start")
            await asyncio.sleep(LOOK_S)

    async def _lead(self) -> None:
        async with self._coordinate() as coordinator:
            self._coordinator = coordinator
            try:
                while True:
                    await asyncio.sleep(LOOK_S)
                    if coordinator.has_stopped or not self._election.is_won:
                        return
            finally:
                self._coordinator = None

    async def _leader(self, *, is_to_read: bool = False) -> Coordinator:
        """Return the local coordinator if this replica is the leader. Reads confirm the leadership first."""
        if is_to_read:
            await self._election.check()
        while True:
            coordinator = self._coordinator
            if coordinator is not None and not coordinator.has_stopped:
                return coordinator
            await self._election.check()
            await asyncio.sleep(LOOK_S)  # elected, but the coordinator is still starting

    # Coordinator methods, delegated to the leader.

    async def begin(self, gid: str, timeout_s: float, owner: str = "") -> None:
        """See the contract."""
        await (await self._leader()).begin(gid, timeout_s, owner)

    async def enlist(self, gid: str, branch: str, method: str, note: str = "") -> None:
        """See the contract."""
        await (await self._leader()).enlist(gid, branch, method, note)

    async def lock(self, gid: str, branch: str, rows: list[str], wait_s: float) -> None:
        """See the contract."""
        await (await self._leader()).lock(gid, branch, rows, wait_s)

    async def decide(self, gid: str, commit: bool) -> Outcome:
        """See the contract."""
        return await (await self._leader()).decide(gid, commit)

    async def outcome(self, gid: str) -> Outcome:
        """See the contract."""
        return await (await self._leader()).outcome(gid)

    async def status(self, gid: str, until_over: bool = False) -> Status:
        """See the contract."""
        return await (await self._leader(is_to_read=True)).status(gid, until_over)

    async def unfinished(self) -> list[Status]:
        """See the contract."""
        return await (await self._leader(is_to_read=True)).unfinished()

    async def resume(self, gid: str, why: str = "") -> None:
        """See the contract."""
        await (await self._leader()).resume(gid, why)

    async def abandon(self, gid: str, why: str) -> None:
        """See the contract."""
        await (await self._leader()).abandon(gid, why)

    async def history(self, gid: str) -> list[HistoryEntry]:
        """See the contract."""
        return await (await self._leader(is_to_read=True)).history(gid)
