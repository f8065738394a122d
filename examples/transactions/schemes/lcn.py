"""LCN: each call leaves its local transaction open until the coordinator commits or rolls back all of them.

No work is repeated or compensated, because the databases' own locks isolate the changes. An open transaction does not
survive a crash, so changes are lost if a participant crashes after the commit decision. With `locks`, each call returns
only after a redo record of its changes is on disk.

Based on TX-LCN ("lock, confirm, notify"), which uses proxy connections that defer the commit until notified.
"""

import asyncio
from collections.abc import Callable
from types import TracebackType
from typing import Any

from examples.transactions import redo
from examples.transactions.contract import Coordinator, Refused
from examples.transactions.database import Tables
from examples.transactions.guard import Guard
from examples.transactions.machine import Event, State, decide
from examples.transactions.scheme import CALL, Action, Resource
from examples.transactions.schemes.two_phase import InDoubt, TwoPhase
from rpcfw.crash_points import crash_point


class Lcn(TwoPhase, schema_name="lcn"):
    """Marks a method whose local transaction stays open until the outcome is known.

    Attributes:
        locks: the name of the parameter that identifies the changed data, as in two-phase commit. The changes only
            survive a crash if this is set.
    """

    scheme = "lcn"
    is_prepared_at_once = True
    locks: str = ""

    @staticmethod
    def step(state: State, event: Event) -> State:
        """Commit or abort as the initiator requests, or abort on timeout."""
        return decide(state, event, commit="commit", abort="rollback")

    async def run(self, action: Action, resource: Resource, work: Callable[[Tables], Any]) -> Any:
        """Run the work in the transaction's local transaction, and leave it open."""
        gid = action.gid
        async with _turn(resource, gid):
            if self.locks:
                # Close it so that the redo record can be committed first.
                await _notify(resource, gid, commit=False)
                result = await super().run(action, resource, work)
                await _hold(resource, gid, lambda tables: (None, _redone(tables, gid)))
                return result
            is_open = was_open = gid in resource.held

            def first(tables: Tables) -> Any:
                nonlocal is_open
                is_open = True
                return work(tables)

            def call(tables: Tables) -> tuple[Any, bool]:
                if not was_open and (isolate := getattr(tables, "isolate", None)):
                    isolate()  # on a server, nothing else prevents lost updates
                result = Guard(tables, gid, action.branch).once(CALL, first, action.packed)
                return result, is_open

            return await _hold(resource, gid, call)

    async def act(self, action: Action, resource: Resource, service: Any) -> None:
        """Commit the local transaction, or roll it back."""
        if action.name not in {"commit", "rollback"}:
            raise Refused(f"{self.scheme} has no action {action.name!r}")
        is_committed = action.name == "commit"

        def end(tables: Tables) -> bool:
            was_called = Guard(tables, action.gid, action.branch).close(CALL) is not None
            if self.locks or held is None:  # an isolated transaction must not wait for the records of others
                redo.end_all(tables, action.gid, commit=is_committed)
            return was_called

        crash_point("branch is to vote or end")
        async with _turn(resource, action.gid):
            held = resource.held.get(action.gid)
            if held is not None and is_committed:
                was_called = await held.run(end)
                await _notify(resource, action.gid, commit=True)
            else:
                await _notify(resource, action.gid, commit=False)
                was_called = await resource.database.transact(end)
        crash_point("branch has voted or ended")
        if is_committed and not was_called:
            raise Refused(
                f"{action.method.path} is lost: its local transaction was rolled back when its process exited"
            )


class Unnotified(InDoubt):
    """Asks the coordinator for the outcome of transactions that stay open. Run it alongside the server::

        async with Unnotified(own.resource, coordinator), rpcfw.serve(...):

    On exit, it rolls back all open transactions.

    Args:
        resource: the participant's resource.
        coordinator: a stub for the coordinator.
    """

    def __init__(self, resource: Resource, coordinator: Coordinator) -> None:
        super().__init__(resource.database, coordinator)
        self._resource = resource

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Stop polling and roll back all open transactions."""
        await super().__aexit__(kind, error, traceback)
        for gid in [*self._resource.held]:
            await _notify(self._resource, gid, commit=False)

    async def _find(self) -> set[str]:
        if self._resource.held:  # held transactions may block all access to the database
            return {*self._resource.held}
        return await self._database.transact(lambda tables: redo.in_doubt(tables, Lcn.scheme))

    async def _end(self, gid: str, *, commit: bool) -> None:
        async with _turn(self._resource, gid):
            await _notify(self._resource, gid, commit=commit)
            await super()._end(gid, commit=commit)


def _turn(resource: Resource, gid: str) -> asyncio.Lock:
    """Return the lock that serializes operations on a transaction's local transaction."""
    return resource.turns.setdefault(gid, asyncio.Lock())


def _redone(tables: Tables, gid: str) -> bool:
    """Apply all of a transaction's redo records. Return whether there were any."""
    has_records = bool(redo.promises(tables, gid))
    redo.end_all(tables, gid, commit=True)
    return has_records


async def _hold(resource: Resource, gid: str, work: Callable[[Tables], tuple[Any, bool]]) -> Any:
    """Run work in the held transaction, opening it if needed. `work` returns (result, whether to keep it open)."""
    held = resource.held.pop(gid, None) or await resource.database.hold()
    stays = False
    try:
        result, stays = await held.run(work)
    finally:
        if stays:
            resource.held[gid] = held
        else:
            await asyncio.shield(held.rollback())
    return result


async def _notify(resource: Resource, gid: str, *, commit: bool) -> None:
    """Commit or roll back the held transaction, if there is one."""
    held = resource.held.pop(gid, None)
    if held is not None:
        await (held.commit() if commit else held.rollback())


lcn = Lcn
