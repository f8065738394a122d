"""XA: two-phase commit run by the databases, which preserve prepared transactions and their locks across crashes.

A branch is prepared when its call returns, so a result also counts as a vote and no voting round is needed. The branch
guard's row is part of the prepared transaction, which makes late calls harmless.

Based on "Distributed Transaction Processing: The XA Specification" (X/Open, 1991).
"""

import asyncio
from collections.abc import Callable
from typing import Any, cast

import rpcfw
from examples.transactions.contract import Refused
from examples.transactions.database import Database, ResourceManager, Tables, Xid
from examples.transactions.database.server import LockTimeout
from examples.transactions.emulated_xa import EmulatedResourceManager
from examples.transactions.guard import Guard
from examples.transactions.machine import Decide, Event, Expire, State, follow, tell
from examples.transactions.scheme import CALL, Action, Resource, Scheme
from examples.transactions.schemes.two_phase import InDoubt
from rpcfw.crash_points import crash_point

LONGEST = 64
"""Maximum length of each part of an Xid, as defined by X/Open."""


class _Known(Exception):
    """The call is a duplicate."""

    def __init__(self, result: Any) -> None:
        super().__init__(result)
        self.result = result


def resource_manager(database: Database) -> ResourceManager:
    """Return the database if it supports prepared transactions, otherwise an emulation."""
    if hasattr(database, "prepare"):
        return cast(ResourceManager, database)
    return EmulatedResourceManager(database)


def _xid(action: Action) -> Xid:
    for name, value in (("gid", action.gid), ("branch", action.branch)):
        if not value.isascii() or len(value) > LONGEST:
            message = (
                f"{name}={value!r} is not a valid XA name: at most {LONGEST} ASCII characters are allowed"
            )
            raise rpcfw.RpcError(rpcfw.Code.INVALID_ARGUMENT, message)
    return Xid(action.gid, action.branch)


class Xa(Scheme, schema_name="xa"):
    """Marks a method whose changes stay prepared in its database until the outcome is known."""

    scheme = "xa"

    @staticmethod
    def step(state: State, event: Event) -> State:
        """Commit or abort as the initiator requests, or abort on timeout. Successful calls are already prepared."""
        if state.outcome == "open":
            match event:
                case Decide(commit=True):
                    return tell(state, "commit", "committed")
                case Decide() | Expire():
                    return tell(state, "rollback", "aborted")
        return follow(state, event)

    async def run(self, action: Action, resource: Resource, work: Callable[[Tables], Any]) -> Any:
        """Run the work in a transaction and prepare it."""

        def guarded(tables: Tables) -> Any:
            is_new = False

            def first(tables: Tables) -> Any:
                nonlocal is_new
                is_new = True
                return work(tables)

            result = Guard(tables, action.gid, action.branch).once(CALL, first, action.packed)
            if not is_new:
                raise _Known(result)  # a second prepared transaction would never be finished
            return result

        manager, xid = resource_manager(resource.database), _xid(action)
        try:
            return await manager.prepare(xid, guarded)
        except _Known as known:
            return known.result
        except LockTimeout as error:
            if any(one.gid == xid.gid for one in await manager.prepared() - {xid}):
                hint = (
                    "an earlier call of the same transaction may hold the lock: combine calls that share rows"
                )
                raise rpcfw.RpcError(error.code, f"{action.method.path}: {hint} ({error.message})") from error
            raise

    async def act(self, action: Action, resource: Resource, service: Any) -> None:
        """Commit or roll back the prepared transaction. If there is none, it has finished or never started."""
        if action.name not in {"commit", "rollback"}:
            raise Refused(f"{self.scheme} has no action {action.name!r}")
        commits = action.name == "commit"
        crash_point("branch is to end")
        is_done = await resource_manager(resource.database).finish(_xid(action), commit=commits)
        crash_point("branch has ended")
        if is_done and commits:
            return
        arguments = await resource.database.transact(
            lambda tables: Guard(tables, action.gid, action.branch).close(CALL)
        )
        if commits and arguments is None:
            raise Refused(
                f"{action.method.path} has nothing prepared as branch {action.branch} of {action.gid}"
            )
        if not commits and arguments is not None:
            raise Refused(
                f"{action.method.path} is committed already as branch {action.branch} of {action.gid}"
            )


class Recovery(InDoubt):
    """Finishes prepared transactions that the coordinator no longer sends messages for because of `abandon`."""

    async def _find(self) -> set[str]:
        return {xid.gid for xid in await resource_manager(self._database).prepared()}

    async def _end(self, gid: str, *, commit: bool) -> None:
        manager = resource_manager(self._database)
        await asyncio.gather(
            *(manager.finish(xid, commit=commit) for xid in await manager.prepared() if xid.gid == gid)
        )


xa = Xa()
