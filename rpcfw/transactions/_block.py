"""The caller's side of a transaction: the ``async with`` block."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Any

from msgspec.structs import replace

from rpcfw._core.runtime.backoff import Backoff
from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.repeats import counting_repeats
from rpcfw._protocols.dispatcher.outages import reports_outage
from rpcfw.crash_points import crash_point
from rpcfw.errors import Code, RpcError, ServiceError, error_info
from rpcfw.transactions._aborts import (
    SEE_LOG,
    TIMED_OUT,
    Abort,
    AbortReason,
    public_message,
    reason_for,
)
from rpcfw.transactions._awaiting import ExpectedCall, NeverAwaited, check_awaited
from rpcfw.transactions._context import (
    OUTAGE,
    Aborted,
    AlreadyStarted,
    OutcomeUnknown,
    callers_transaction,
    current_block,
)
from rpcfw.transactions._log import SagaState, SqlLog
from rpcfw.transactions._methods import COMPLETE, UNDO
from rpcfw.transactions._store import describe, new_id
from rpcfw.transactions.coordinator import machine
from rpcfw.transactions.coordinator.active import ActiveTransactions, seen_by
from rpcfw.transactions.coordinator.machine import (
    Decide,
    Enlist,
    Event,
    Expire,
    Lock,
    Message,
    Outcome,
    State,
)

_ABORT_S = 1.0
"""How long a failed block waits for its abort to be logged, and the delay before that write is retried."""
_OUTAGE_CODES = Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.RESOURCE_EXHAUSTED
_logger = get_logger("rpcfw.transactions")


class Scheme:
    """The decisions for sagas and TCC. They differ only in which steps need an action after the commit."""

    @staticmethod
    def step(state: State, event: Event) -> State:
        """Return the state after an event."""
        # Sagas lock no rows, so they reuse the `Lock` event and its `rows` field to log a step's database and server. A
        # new event replaces the step's earlier `rows` instead of adding to them.
        if isinstance(event, Lock) and state.outcome == "open":
            steps = (
                replace(one, rows=event.rows) if one.name == event.branch else one for one in state.branches
            )
            return replace(state, branches=tuple(steps))
        after = machine.decide(state, event, commit=COMPLETE, abort=UNDO)
        # A step is logged once its server is chosen, which may happen out of order. Branch IDs sort in call order.
        if isinstance(event, Enlist) and after is not state:
            return replace(after, branches=tuple(sorted(after.branches, key=lambda one: one.name)))
        if state.outcome == "open" and isinstance(event, Abort):
            return replace(after, abort_reason=event.reason)
        if state.outcome == "open" and isinstance(event, Expire):
            return replace(after, abort_reason=TIMED_OUT)
        has_just_committed = state.outcome == "open" and after.outcome == "committed"
        if not has_just_committed:
            return after
        # `note` holds the kind of each step. A `@step` has already taken effect, but a `@reservation` must still be
        # confirmed, and an `@after_commit` must still run.
        return replace(
            after, branches=tuple(replace(one, is_pending=one.note != "step") for one in after.branches)
        )

    @staticmethod
    def messages(state: State) -> Sequence[Message]:
        """Return the next action. Steps are completed in call order, and undone in reverse order."""
        pending = machine.pending(state)
        return pending[-1:] if state.action == UNDO else pending[:1]


class Block:
    """An open transaction of this process.

    Attributes:
        application: The `Transactions` object that started it.
        is_closed: Whether it accepts no more calls.
        holds_keys: Whether it has run a step with a chosen idempotency key, so that other sagas may wait for it.
        before_abort: Events that only need to be logged if it aborts.
        branches: The IDs of its steps.
        expected: The steps and messages that it has created.
    """

    def __init__(self, application: Any, active: ActiveTransactions, state: SagaState) -> None:
        self.application = application
        self.active = active
        self.id = state.gid
        self.is_retry = state.attempt > 1
        self.branches: set[str] = set()
        self.expected: list[ExpectedCall] = []
        self._attempt_id = state.owner
        self.is_closed = self.holds_keys = False
        self.before_abort: list[Event] = []
        self._failure: BaseException | None = None
        self._failed_step = ""
        self._running = self._last_branch = 0
        self._idle = asyncio.Event()

    def new_branch(self) -> str:
        """Return an ID for a step, which sorts after those of the earlier steps."""
        self._last_branch = max(int(new_id(), 16), self._last_branch + 1)
        branch = f"{self._last_branch:032x}"
        self.branches.add(branch)
        return branch

    def avoid_pool_deadlock(self) -> None:
        """Make sure that a step can get a connection, even if the block has opened a local transaction."""
        self.application._participant.avoid_pool_deadlock()

    def post(self, event: Event) -> asyncio.Future[State]:
        """Log an event of this attempt. It has no effect on a later attempt with the same ID."""
        return self.active.post(self.id, event, owner=self._attempt_id)

    def abort_reason(self, error: BaseException) -> AbortReason:
        """Return why the saga aborts, given the error that has ended its block."""
        # The first failure has already prevented the commit. A cancellation is only the effect of another error.
        if isinstance(self._failure, Exception):
            error = self._failure
        return reason_for(error, self._failed_step)

    def abort(self, reason: AbortReason) -> asyncio.Future[State]:
        """Log the abort, and return the first write. While the database is down, retry in the background."""

        def retry(written: asyncio.Future[State]) -> None:
            error = written.exception()
            if isinstance(error, RpcError) and error.code is Code.UNAVAILABLE and not self.active.has_stopped:
                written.get_loop().call_later(_ABORT_S, self.abort, reason)

        for event in self.before_abort:
            self.post(event)
        written = self.post(Abort(commit=False, reason=reason))
        written.add_done_callback(retry)
        return written

    @contextlib.contextmanager
    def part(self, step: str = "") -> Iterator[None]:
        """Run the call of `step`, or an inner block. The commit waits for it, and is prevented if it raises."""
        self._running += 1
        self._idle.clear()
        try:
            yield
        except BaseException as error:
            if self._failure is None:
                self._failure = error
                self._failed_step = step
            raise
        finally:
            self._running -= 1
            if not self._running:
                self._idle.set()

    async def finish(self) -> None:
        """Wait for the calls in progress. Raises Aborted if any call has failed or was never awaited."""
        await asyncio.sleep(0)  # let tasks start that were created just before the end of the block
        while self._running:
            await self._idle.wait()
        if self._failure:
            raise _aborted(self.id, self._failure) from self._failure
        try:
            check_awaited(self.expected)
        except NeverAwaited as error:
            # Applications treat `Aborted` as a normal outcome, so this bug also needs a log record.
            counting_repeats(_logger, None, error).error("%r was aborted: %s", self.id, error)
            raise Aborted(self.id, str(error)) from None


@contextlib.asynccontextmanager
async def run_block(
    application: object,
    active: ActiveTransactions,
    log: SqlLog,
    id: str | None,
    timeout_s: float,
    *,
    retry_aborted: bool,
) -> AsyncIterator[str]:
    """Run a transaction. See `Transactions.saga`."""
    outer: Block | None = current_block.get()
    if outer is not None and not outer.is_closed:
        with outer.part():
            if id not in (None, outer.id) or outer.application is not application:
                raise ValueError(
                    f"an inner block joins {outer.id!r}, so it cannot have another ID or application"
                )
            yield outer.id
        return
    if (remote := callers_transaction()) is not None:
        raise RuntimeError(
            f"this call is part of the transaction {remote!r}, so it cannot start another one, which would survive "
            "an abort; call all steps from the outer block"
        )
    state = SagaState(id or new_id(), timeout_s, owner=new_id())
    if id is not None:
        with _reporting_outage(id):
            state = await _claim(active, log, state, retry_aborted=retry_aborted)
    # Skip the coordinator's read of this ID. It would find nothing, or only the row that `_claim` just wrote.
    log.new.add(state.gid)
    active.post(state.gid, state)  # it is written together with the first step
    block = Block(application, active, state)
    timeout = asyncio.timeout(timeout_s)
    try:
        with current_block.set(block):
            async with timeout:
                yield block.id
                await block.finish()
    except BaseException as error:
        block.is_closed = True
        reason = block.abort_reason(error)
        await asyncio.wait([block.abort(reason)], timeout=_ABORT_S)
        if isinstance(error, TimeoutError) and timeout.expired():
            raise Aborted(block.id, f"it was open for longer than {timeout_s:g} s{OUTAGE}") from error
        if isinstance(error, RpcError):
            raise _aborted(block.id, error) from error
        raise
    block.is_closed = True
    crash_point("transaction is to commit")
    if await _commit(active, log, state) != "committed":
        raise Aborted(block.id, f"it timed out, or the database was unavailable{OUTAGE}")


def _aborted(id: str, error: BaseException) -> Aborted:
    """Return the error for a failed block. It may reach outside callers, so internal details are only logged."""
    cause = describe(error)
    if isinstance(error, RpcError):
        if (message := public_message(error)) != error.message:
            cause = f"{error.code.name}: {message}"
    elif not isinstance(error, ServiceError):
        cause = f"{type(error).__name__}; {SEE_LOG}"
    if cause != describe(error):
        counting_repeats(_logger, None, error).warning("%r was aborted: %s", id, describe(error))
    if _is_outage(error):
        cause += OUTAGE
    elif cause.endswith(OUTAGE):
        # `Aborted.is_outage` tests for this suffix. Here the error's own text ends with it, so break the match.
        cause += "."
    return Aborted(id, cause)


def _is_outage(error: BaseException) -> bool:
    if isinstance(error, RpcError):
        return error.code in _OUTAGE_CODES or (error.code is Code.UNKNOWN and reports_outage(error))
    if isinstance(error, ServiceError):
        return error_info(type(error)).code in _OUTAGE_CODES
    return isinstance(error, TimeoutError | ConnectionError)


async def _claim(
    active: ActiveTransactions, log: SqlLog, state: SagaState, *, retry_aborted: bool
) -> SagaState:
    """Store a transaction whose ID the caller chose, and return its state. Raises AlreadyStarted."""
    with _reloading_on_error(active):
        if await log.claim(state):
            return state
    now = asyncio.get_running_loop().time
    deadline = now() + state.timeout_s
    backoff = Backoff(0.01, 0.5)
    while found := await log.read(state.gid):
        if not retry_aborted or found.outcome != "aborted" or found.is_stuck:
            raise AlreadyStarted(state.gid, found.outcome)
        if found.is_over:  # until then, its compensations could undo the changes of the new attempt
            await _wait_for_writes(active, found)
            state = replace(state, attempt=found.attempt + 1)
            with _reloading_on_error(active):
                if await log.restart(found, state):
                    return state
        if now() >= deadline:
            raise Aborted(state.gid, f"its previous attempt is still being undone{OUTAGE}")
        await asyncio.sleep(backoff.next_s())
    # The ID was in use, but `read` found no state: another block of this process is just starting it (see
    # `SqlLog.new`), or the row has just been pruned.
    raise AlreadyStarted(state.gid, "open")


async def _wait_for_writes(active: ActiveTransactions, aborted: State) -> None:
    """Wait until this coordinator can no longer retry its last write of an aborted attempt."""
    # Events are written in order, so a repeated abort, which has no effect, finishes after all earlier writes.
    try:
        await active.post(aborted.gid, Decide(commit=False), aborted.owner)
    except RpcError as error:
        if error.code is not Code.NOT_FOUND:  # that means that another caller is starting the next attempt
            raise _aborted(aborted.gid, error) from error


@contextlib.contextmanager
def _reporting_outage(id: str) -> Iterator[None]:
    """Report a database error as UNAVAILABLE. `Aborted` would be wrong, because the ID may have committed earlier."""
    try:
        yield
    except Aborted, AlreadyStarted, ValueError:  # ValueError means that the ID or its record is unusable
        raise
    except Exception as error:
        counting_repeats(_logger, None, error).error("%r cannot be started: %s", id, describe(error))
        problem = f"the transaction {id!r} cannot be started, because its database is unavailable"
        raise RpcError(Code.UNAVAILABLE, problem) from error


@contextlib.contextmanager
def _reloading_on_error(active: ActiveTransactions) -> Iterator[None]:
    try:
        yield
    except BaseException:
        # The row may have been written despite the error. The coordinator must then load it, so that it times out.
        active.reload()
        raise


async def _commit(active: ActiveTransactions, log: SqlLog, state: State) -> Outcome:
    """Log the commit and return the outcome, which may be an earlier abort.

    Database errors are retried for the transaction's `timeout_s`. After that, this raises OutcomeUnknown.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(state.timeout_s):
            while True:
                with contextlib.suppress(Exception):  # the coordinator logs the database's errors
                    if active.has_stopped:  # the instance that adopts the transaction decides it
                        found = seen_by(state.owner, await log.read(state.gid))
                    else:
                        found = await active.post(state.gid, Decide(commit=True), state.owner)
                    if found is not None and found.outcome != "open":
                        return found.outcome
                await asyncio.sleep(0.1)
    raise OutcomeUnknown(state.gid)
