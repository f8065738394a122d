"""The participant side of a transaction: a service's database and the service that the coordinator calls.

Serve the participant alongside your own service::

    database = BranchDatabase(SqliteDatabase("stock.db", [*TABLES, guard.TABLE]))
    stock = Stock(database)
    rpcfw.serve(stock, Participant(database, stock))
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from contextvars import ContextVar
from typing import TypeVar

import rpcfw
from examples.transactions.contract import Branches, Coordinator, Epoch, Refused
from examples.transactions.database import Database, Held, Tables
from examples.transactions.fence import Fenced, check
from examples.transactions.guard import Closed
from examples.transactions.scheme import BRANCH, GID, Action, Resource, Scheme
from rpcfw.crash_points import crash_point

T = TypeVar("T")

_acting: ContextVar[tuple[Action, Resource] | None] = ContextVar("transactions_acting", default=None)
_worked: ContextVar[object] = ContextVar("transactions_worked", default=None)


class BranchDatabase:
    """A database wrapper that runs a branch's work according to its scheme. Other work runs unchanged.

    A branch has exactly one local transaction, so make all its changes in one function.

    Args:
        database: the database to wrap.
        name: a name that is unique among the services' databases, for schemes that lock rows on the coordinator.
        coordinator: the stub used to lock rows.
    """

    def __init__(self, database: Database, name: str = "", coordinator: Coordinator | None = None) -> None:
        self.resource = Resource(database, name=name, coordinator=coordinator)

    async def transact(self, work: Callable[[Tables], T]) -> T:
        """See `Database.transact`."""
        action, resource = _acting.get() or (_called(), self.resource)
        if action is None:
            return await self.resource.database.transact(work)
        scheme = action.method.marker(Scheme)
        assert scheme is not None
        if _worked.get() == action:
            raise RuntimeError(
                f"{action.method.path} has a second local transaction: make all changes in one function"
            )
        crash_point("branch is to work")
        try:
            result: T = await scheme.run(action, resource, work)
        except Closed:
            raise rpcfw.RpcError(
                rpcfw.Code.ABORTED, f"{action.method.path}: {action.gid} was aborted before this call arrived"
            ) from None
        _worked.set(action)
        crash_point("branch has worked")
        return result

    async def hold(self) -> Held:
        """See `Database.hold`. This is intended for schemes. Service methods should use `transact`."""
        return await self.resource.database.hold()

    async def close(self) -> None:
        """See `Database.close`."""
        await self.resource.database.close()


def _called() -> Action | None:
    """Return the current call as an action, or None if it is not a branch."""
    try:
        call = rpcfw.current_call()
    except LookupError:
        return None
    if call.method.marker(Scheme) is None:
        return None
    gid, branch = (call.metadata.get(name, "") for name in (GID, BRANCH))
    if not (isinstance(gid, str) and isinstance(branch, str) and gid and branch):
        raise rpcfw.RpcError(
            rpcfw.Code.FAILED_PRECONDITION,
            f"{call.method.path} is for transactions only: call it in `async with transaction(...)`, using a client "
            "with middleware=[transaction.enlist]",
        )
    return Action(gid, branch, call.method, arguments=call.arguments)


class Participant(Branches):
    """Applies the coordinator's instructions to the branches of the given services."""

    def __init__(self, database: BranchDatabase, *services: object) -> None:
        self._resource = database.resource
        self._methods = {
            method.path: (service, method)
            for service in services
            for method in rpcfw.spec_of(service).methods.values()
        }
        self._latest: Epoch | None = None

    async def act(self, gid: str, branch: str, method: str, action: str, epoch: Epoch | None = None) -> None:
        """See `Branches.act`."""
        service, spec = self._methods.get(method, (None, None))
        scheme = None if spec is None else spec.marker(Scheme)
        if spec is None or scheme is None:
            raise Refused(f"{method} is not a transactional method of this participant")
        resource = self._resource
        if epoch is not None:
            fenced = Fenced(resource.database, epoch)
            if epoch != self._latest:
                held = resource.held.get(gid)
                if held is None:
                    # Record the epoch even if the branch rejects the action.
                    await fenced.transact(lambda _: None)
                else:  # a held transaction may block all others, so check the epoch inside it
                    await held.run(lambda tables: check(tables, epoch))
                self._latest = epoch
            resource = dataclasses.replace(resource, database=fenced)
        doing = Action(gid, branch, spec, action)
        token = _acting.set((doing, resource))
        try:
            await scheme.act(doing, resource, service)
        finally:
            _acting.reset(token)
