"""Two-phase commit: every branch first votes to commit, then all commit. Aborted changes are never visible.

A branch that has voted keeps its locks until it learns the outcome, however long the coordinator is down. No protocol
with a single coordinator can avoid this.

Based on Jim Gray, "Notes on data base operating systems" (1978), with presumed abort.
"""

import asyncio
import logging
from collections.abc import Callable
from types import TracebackType
from typing import Any, ClassVar, Self

import rpcfw
from examples.transactions import redo
from examples.transactions.contract import Coordinator, Refused
from examples.transactions.database import Database, Tables
from examples.transactions.guard import Guard
from examples.transactions.machine import Answer, Decide, Event, Expire, State, follow, tell
from examples.transactions.redo import Locked, Redo
from examples.transactions.scheme import CALL, Action, Resource, Scheme
from rpcfw.crash_points import crash_point

PATIENCE_S = 0.5
"""How long a call waits before it takes a lock from an unprepared transaction. This breaks deadlocks."""
LOCK_TIMEOUT_S = 2.0
"""How long a call waits for its lock before it fails."""
PAUSE_S = 0.02
"""Delay between attempts to acquire a lock."""
ASK_S = 5.0
"""Interval at which a participant asks for the outcome of in-doubt transactions."""
_logger = logging.getLogger("examples.transactions")


class TwoPhase(Scheme, schema_name="two_phase"):
    """Marks a method whose changes are deferred until the outcome is known.

    Attributes:
        locks: the name of the parameter that identifies the changed data. Calls with the same value are serialized
            across all methods that share the database and lock a parameter of this name.
    """

    scheme = "2pc"
    is_prepared_at_once: ClassVar[bool] = False
    locks: str

    @staticmethod
    def step(state: State, event: Event) -> State:
        """Commit once all branches have prepared. Abort on any rejection or on timeout."""
        if state.outcome != "open":
            return follow(state, event)
        match event:
            case Decide(commit=True):
                state = state if state.action else tell(state, "prepare")
            case Decide() | Expire():
                return tell(state, "abort", "aborted")
            case Answer(action=state.action, refusal=why) if why:
                return tell(state, "abort", "aborted")
            case _:
                state = follow(state, event)
        if state.action and not any(branch.is_pending for branch in state.branches):
            return tell(state, "commit", "committed")
        return state

    def _lock(self, method: rpcfw.MethodSpec, arguments: tuple[Any, ...]) -> str:
        names = [parameter.name for parameter in method.parameters]
        if self.locks not in names:
            raise ValueError(
                f"{method.path} has no parameter {self.locks!r} to lock; it has {', '.join(names)}"
            )
        return f"{self.locks}={arguments[names.index(self.locks)]}"

    async def run(self, action: Action, resource: Resource, work: Callable[[Tables], Any]) -> Any:
        """Acquire the lock and write a redo record."""
        lock = self._lock(action.method, action.arguments)
        began = asyncio.get_running_loop().time()
        turn = resource.turns.setdefault(lock, asyncio.Lock())
        if turn.locked() and await resource.database.transact(
            lambda tables: Redo(tables, lock, action.gid).is_held
        ):
            # Skip the queue, which is waiting for this transaction.
            return await self._write(action, resource, work, lock, began)
        async with turn:
            return await self._write(action, resource, work, lock, began)

    async def _write(
        self, action: Action, resource: Resource, work: Callable[[Tables], Any], lock: str, began: float
    ) -> Any:
        now = asyncio.get_running_loop().time
        since = now()
        owner = ""
        while True:
            # Ensures one winner in a deadlock.
            patience_s = PATIENCE_S if action.gid < owner else 3 * PATIENCE_S
            loser = owner if now() - since > patience_s else ""

            def write(tables: Tables, loser: str = loser) -> Any:
                record = Redo(tables, lock, action.gid)

                def keep(_: Tables) -> Any:
                    result = record.write(action.branch, work, loser)
                    if self.is_prepared_at_once:
                        record.prepare(action.branch)
                    return result

                return Guard(tables, action.gid, action.branch).once(CALL, keep, action.packed)

            try:
                return await resource.database.transact(write)
            except Locked as error:
                if now() - began > LOCK_TIMEOUT_S:
                    message = f"{action.method.path}: {lock} is locked by {error.gid}; try again later"
                    raise rpcfw.RpcError(rpcfw.Code.ABORTED, message) from None
                if error.gid != owner:
                    owner, since = error.gid, now()
            await asyncio.sleep(PAUSE_S)

    async def act(self, action: Action, resource: Resource, service: Any) -> None:
        """Prepare the branch, or apply the decision."""
        if action.name not in {"prepare", "commit", "abort"}:
            raise Refused(f"{self.scheme} has no action {action.name!r}")

        def act(tables: Tables) -> None:
            arguments = Guard(tables, action.gid, action.branch).close(CALL)
            if arguments is None:
                if action.name != "abort":
                    raise Refused(
                        f"{action.method.path} was never called as branch {action.branch} of {action.gid}"
                    )
                return
            record = Redo(tables, self._lock(action.method, action.unpacked(arguments)), action.gid)
            if action.name != "prepare":
                record.end(commit=action.name == "commit")
            elif not record.prepare(action.branch):
                raise Refused(f"{action.method.path} has lost its lock to another transaction")

        crash_point("branch is to vote or end")
        await resource.database.transact(act)
        crash_point("branch has voted or ended")


class InDoubt:
    """Asks the coordinator for the outcome of in-doubt transactions. Run it alongside the server::

        async with InDoubt(database, coordinator), rpcfw.serve(...):

    Args:
        database: the participant's database.
        coordinator: a stub for the coordinator.
    """

    def __init__(self, database: Database, coordinator: Coordinator) -> None:
        self._database = database
        self._coordinator = coordinator

    async def __aenter__(self) -> Self:
        """Start polling."""
        self._task = asyncio.create_task(self._ask_always())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Stop polling."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _ask_always(self) -> None:
        before: set[str] = set()
        while True:
            try:
                now = await self._find()
                # Newer transactions will probably finish on their own.
                await asyncio.gather(*map(self._ask, sorted(now & before)))
                before = now
            except Exception:
                _logger.exception("records in doubt cannot be read")
            await asyncio.sleep(ASK_S)

    async def _ask(self, gid: str) -> None:
        try:
            async with asyncio.timeout(ASK_S):
                outcome = await self._coordinator.outcome(gid)
        except rpcfw.RpcError, TimeoutError:
            return  # retry in the next round
        try:
            await self._end(gid, commit=outcome == "committed")
        except Exception:
            _logger.exception("%s is %s but could not be finished on this participant", gid, outcome)

    async def _find(self) -> set[str]:
        """Return the transactions that hold locks in this database."""
        return await self._database.transact(lambda tables: redo.in_doubt(tables, TwoPhase.scheme))

    async def _end(self, gid: str, *, commit: bool) -> None:
        """Apply the decision."""
        await self._database.transact(lambda tables: redo.end_all(tables, gid, commit=commit))


two_phase = TwoPhase
