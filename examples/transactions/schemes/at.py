"""AT (automatic transaction): methods run ordinary SQL and commit immediately. An abort restores the changed rows.

Undo records are written in the same local transaction. The rows stay locked on the coordinator until the end, so an
undo cannot overwrite the changes of another AT transaction. Changes by other programs are detected.

Based on the AT mode of Seata (formerly Fescar and GTS), except that no local transaction is open while a branch waits
for locks. The work runs once to find its rows, is rolled back, and runs again with the locks held.
"""

from collections.abc import Callable
from typing import Any

import rpcfw
from examples.transactions import undo
from examples.transactions.contract import Refused, RowLocked, TooLate
from examples.transactions.database import Tables
from examples.transactions.guard import Closed, Guard
from examples.transactions.machine import Event, State, decide
from examples.transactions.recorder import Recorder
from examples.transactions.scheme import CALL, Action, Resource, Scheme
from examples.transactions.statements import Unsupported
from rpcfw.crash_points import crash_point

LOCK_TIMEOUT_S = 2.0
"""How long a call waits for rows that another transaction has locked. This timeout also breaks deadlocks."""


class _Unlocked(Exception):
    """The work needs additional locks."""

    def __init__(self, locks: set[str]) -> None:
        super().__init__(locks)
        self.locks = locks


class At(Scheme, schema_name="at"):
    """Marks a method whose changes are undone if the transaction aborts.

    The function that it passes to `transact` runs more than once, so it must have no side effects outside its tables.
    """

    scheme = "at"

    @staticmethod
    def step(state: State, event: Event) -> State:
        """Commit or abort as the initiator requests, or abort on timeout."""
        return decide(state, event, commit="forget", abort="undo")

    async def run(self, action: Action, resource: Resource, work: Callable[[Tables], Any]) -> Any:
        """Lock the rows that the work changes, and commit it together with its undo record."""
        locked: set[str] = set()

        def attempt(tables: Tables) -> Any:
            recorder = Recorder(tables)
            result = Guard(tables, action.gid, action.branch).once(
                CALL, lambda _: work(recorder), action.packed
            )
            if recorder.refused is not None:
                raise recorder.refused
            if not recorder.locks <= locked:
                raise _Unlocked(recorder.locks)
            undo.write(tables, action.gid, action.branch, recorder.changes)
            return result

        while True:
            try:
                return await resource.database.transact(attempt)
            except _Unlocked as error:
                wanted = error.locks - locked
            except Unsupported as error:
                raise rpcfw.RpcError(
                    rpcfw.Code.FAILED_PRECONDITION, f"{action.method.path}: {error}"
                ) from None
            await _lock(action, resource, wanted)
            locked |= wanted
            crash_point("rows are locked")

    async def act(self, action: Action, resource: Resource, service: Any) -> None:
        """Keep the changes or undo them."""
        if action.name not in {"forget", "undo"}:
            raise Refused(f"{self.scheme} has no action {action.name!r}")

        def act(tables: Tables) -> str:
            if action.name == "forget":
                undo.forget(tables, action.gid, action.branch)
                return ""
            Guard(tables, action.gid, action.branch).close(CALL)
            return undo.undo(tables, action.gid)

        why = await resource.database.transact(act)
        if why:
            raise Refused(why)


async def _lock(action: Action, resource: Resource, rows: set[str]) -> None:
    if resource.coordinator is None or not resource.name:
        raise RuntimeError(
            f"{action.method.path} locks rows on the coordinator: create its database with "
            "BranchDatabase(database, name, coordinator)"
        )
    names = sorted(f"{resource.name}.{row}" for row in rows)
    try:
        await resource.coordinator.lock(action.gid, action.branch, names, LOCK_TIMEOUT_S)
    except TooLate:
        raise Closed from None
    except RowLocked as error:
        message = f"{action.method.path}: {error.row} is locked by {error.gid}; try again later"
        raise rpcfw.RpcError(rpcfw.Code.ABORTED, message) from None


at = At()
