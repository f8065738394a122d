"""The coordinator service.

`active_transactions` logs the events, and `messenger` sends the resulting messages to the branches.
"""

from collections.abc import Mapping, Sequence
from types import TracebackType
from typing import Self

import rpcfw
from examples.transactions import contract
from examples.transactions.active_transactions import ActiveTransactions, unknown
from examples.transactions.contract import Branches, HistoryEntry, Status, TooLate
from examples.transactions.log import Log
from examples.transactions.machine import Abandon, Decide, Enlist, Lock, Outcome, Resume, State
from examples.transactions.messenger import Messenger
from examples.transactions.scheme import Scheme

KEEP_S = 7 * 86_400.0
"""How long the outcome and history of a finished transaction are kept."""
MOST_LISTED = 1000
"""Maximum number of transactions that `unfinished` returns."""


class Coordinator(contract.Coordinator):
    """The transaction coordinator. Serve it as its own lifespan: ``rpcfw.serve(coordinator, lifespan=coordinator)``.

    Args:
        log: the transaction log. Starting a coordinator on it stops all earlier ones.
        participants: the `Branches` stub of each service, by service name.
        schemes: the supported transaction schemes.
        keep_s: how long to keep a finished transaction. This must cover the period in which callers may request its
            outcome.
        retry_s: how long to retry a failing action before its branch is stuck. The default is one day.
    """

    def __init__(
        self,
        log: Log,
        participants: Mapping[str, Branches],
        schemes: Sequence[type[Scheme]],
        *,
        keep_s: float = KEEP_S,
        retry_s: float | None = None,
    ) -> None:
        self._log = log
        self._messenger = Messenger(participants, retry_s)
        self._active = ActiveTransactions(log, schemes, self._messenger.tell, keep_s)

    @property
    def has_stopped(self) -> bool:
        """Whether this coordinator was closed or lost the log to another one."""
        return self._active.has_stopped

    async def __aenter__(self) -> Self:
        """Take over the log and resume all unfinished transactions."""
        await self._active.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Stop. Unfinished transactions resume on the next start."""
        await self._active.__aexit__(kind, error, traceback)

    async def begin(self, gid: str, timeout_s: float, owner: str = "") -> None:
        """See the contract."""
        state = await self._active.post(gid, State(gid, timeout_s, owner=owner))
        if state.owner != owner:
            raise TooLate(gid)

    async def enlist(self, gid: str, branch: str, method: str, note: str = "") -> None:
        """See the contract."""
        begun = self._active.states.get(gid)
        if begun and begun.outcome == "open":  # only an open transaction can still commit
            self._messenger.check(method.partition("/")[0])
        state = await self._active.post(gid, Enlist(branch, method, note))
        if all(known.name != branch for known in state.branches):
            raise TooLate(gid)

    async def lock(self, gid: str, branch: str, rows: list[str], wait_s: float) -> None:
        """See the contract."""
        await self._active.locks.acquire(gid, rows, wait_s)
        try:
            state = await self._active.post(gid, Lock(branch, tuple(rows)))
        finally:
            self._active.release(gid)
        if all(known.name != branch or not {*rows} <= {*known.rows} for known in state.branches):
            raise TooLate(gid)

    async def decide(self, gid: str, commit: bool) -> Outcome:
        """See the contract."""
        await self._active.post(gid, Decide(commit))
        return (await self._active.until(gid, lambda state: state.outcome != "open")).outcome

    async def outcome(self, gid: str) -> Outcome:
        """See the contract."""
        # This has no effect if the transaction has already started.
        await self._active.post(gid, State(gid, 1.0, outcome="aborted"))
        return (await self._active.until(gid, lambda state: state.outcome != "open")).outcome

    async def status(self, gid: str, until_over: bool = False) -> Status:
        """See the contract."""
        return _status(await self._active.until(gid, lambda state: state.is_over or not until_over))

    async def unfinished(self) -> list[Status]:
        """See the contract."""
        statuses = sorted(map(_status, self._active.states.values()), key=lambda status: not status.troubles)
        return statuses[:MOST_LISTED]

    async def resume(self, gid: str, why: str = "") -> None:
        """See the contract."""
        await self._active.post(gid, Resume(why))

    async def abandon(self, gid: str, why: str) -> None:
        """See the contract."""
        state = await self._active.post(gid, Abandon(why))
        if state.outcome == "open":
            message = f"{gid} is not decided yet, so there is nothing to abandon; call decide(gid, False) to abort it"
            raise rpcfw.RpcError(rpcfw.Code.FAILED_PRECONDITION, message)

    async def history(self, gid: str) -> list[HistoryEntry]:
        """See the contract."""
        entries = await self._log.history(gid)
        if not entries:
            raise unknown(gid)
        return entries


def _status(state: State) -> Status:
    troubles = {branch.method: branch.trouble for branch in state.branches if branch.trouble}
    return Status(state.gid, state.outcome, state.is_over, troubles)
