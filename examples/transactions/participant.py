"""The participant side of a transaction: a service's database and the service that the coordinator calls.

Serve the participant alongside your own service::

    database = BranchDatabase(SqliteDatabase("stock.db", [*TABLES, guard.TABLE]))
    stock = Stock(database)
    rpcfw.serve(stock, Participant(database, stock))
"""

import contextlib
import dataclasses
import functools
import inspect
import types
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

import rpcfw
from examples.transactions.contract import Branches, Coordinator, Epoch, Refused
from examples.transactions.database import Database, Held, Tables
from examples.transactions.fence import Fenced, check
from examples.transactions.guard import Closed, Guard
from examples.transactions.scheme import BRANCH, CALL, GID, PARTIAL, UNCHANGED, Action, Resource, Scheme, bind
from rpcfw.crash_points import crash_point


@dataclasses.dataclass(slots=True)
class _Run:
    """One run of a branch's method, shared by its tasks. `count` excludes local transactions that failed."""

    action: Action
    resource: Resource
    count: int = 0

    def check(self) -> None:
        if self.count > 1:
            path = self.action.method.path
            raise RuntimeError(f"{path} has a second local transaction: read and write in one function")


_running: ContextVar[_Run | None] = ContextVar("transactions_running", default=None)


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

    async def transact[T](self, work: Callable[[Tables], T]) -> T:
        """See `Database.transact`."""
        run = _running.get()
        if (run is None or run.action.name == CALL) and _called() is None:
            return await self.resource.database.transact(work)
        if run is None:
            raise RuntimeError(
                "this method is a branch, so pass its service to Participant before serving it"
            )
        action, resource = run.action, self.resource if run.action.name == CALL else run.resource
        scheme = action.method.marker(Scheme)
        assert scheme is not None
        run.count += 1
        run.check()
        crash_point("branch is to work")
        try:
            result: T = await scheme.run(action, resource, work)
        except Exception as error:
            run.count = 0 if run.count == 1 else run.count
            if isinstance(error, Closed):
                message = f"{action.method.path}: {action.gid} was aborted before this call arrived"
                raise rpcfw.RpcError(rpcfw.Code.ABORTED, message) from error
            raise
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


def _check(service: Any, method: rpcfw.MethodSpec, scheme: Scheme) -> None:
    """Raise InterfaceError unless the step and the methods that its marker names can be called with its arguments."""
    if method.kind is not rpcfw.CallKind.UNARY or method.oneway or not hasattr(service, "__dict__"):
        raise rpcfw.InterfaceError(
            f"{method.path} must be unary, not one-way, and in a class without __slots__"
        )
    for name in (method.attribute, *scheme.follow_ups.values()):
        function: Any = getattr(service, name, None)
        with contextlib.suppress(TypeError):
            bind(method, function, method.parameters)
            if inspect.iscoroutinefunction(inspect.unwrap(function, stop=inspect.iscoroutinefunction)):
                continue
        raise rpcfw.InterfaceError(
            f"{method.path} requires an async method {name!r} that accepts its arguments"
        )


def _step(database: BranchDatabase, service: Any, method: rpcfw.MethodSpec, scheme: Scheme) -> Any:
    """Wrap the method of a branch, so that the guard also records calls that do not make one local transaction."""
    body = getattr(service, method.attribute)

    @functools.wraps(body)
    async def step(*args: Any, **kwargs: Any) -> Any:
        return await bound(*args, **kwargs)

    async def guarded(database: BranchDatabase, /, *args: Any, **kwargs: Any) -> Any:
        action = None if _running.get() else _called()
        if action is None:
            return await body(*args, **kwargs)
        action.check()
        token = _running.set(run := _Run(action, database.resource))
        try:
            result = None if getattr(scheme, "retriable", False) else await body(*args, **kwargs)
            run.check()
            if scheme.undo and not run.count:
                try:
                    await database.transact(lambda _: None)
                except rpcfw.RpcError as error:  # if the undo action came too early, run its method now
                    if isinstance(error.__cause__, Closed) and (name := scheme.follow_ups.get(scheme.undo)):
                        await bind(method, getattr(service, name), action.arguments)()
                    raise
            return result
        except Exception as error:
            if scheme.undo and (run.count > 1 or (run.count and isinstance(error, method.raises))):
                await database.resource.database.transact(functools.partial(_record_failure, run))
            raise
        finally:
            _running.reset(token)

    # `rpcfw.serve` searches a wrapper's variables for markers, but not the object of a bound method.
    bound = types.MethodType(guarded, database)
    return step


def _record_failure(run: _Run, tables: Tables) -> None:
    guard = Guard(tables, run.action.gid, run.action.branch)
    if guard.result(UNCHANGED):
        guard.void(CALL)
    elif run.count > 1:
        guard.once(PARTIAL, lambda _: True)


class Participant(Branches):
    """Applies the coordinator's instructions to the branches of the given services. Create it before serving them.

    Raises InterfaceError if a marker names a method that is missing or does not accept the arguments of the call.
    """

    def __init__(self, database: BranchDatabase, *services: object) -> None:
        self._resource = database.resource
        self._methods = {
            method.path: (service, method)
            for service in services
            for method in rpcfw.spec_of(service).methods.values()
        }
        self._latest: Epoch | None = None
        for service, method in self._methods.values():
            if scheme := method.marker(Scheme):
                _check(service, method, scheme)
                vars(service)[method.attribute] = _step(database, service, method, scheme)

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
        token = _running.set(run := _Run(Action(gid, branch, spec, action), resource))
        try:
            await scheme.act(run.action, resource, service)
            run.check()
        finally:
            _running.reset(token)
