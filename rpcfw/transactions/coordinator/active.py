"""A coordinator's unfinished transactions, and the task that logs their events.

The task writes all pending events in one local transaction before it sends the resulting messages. A restarted
coordinator can therefore resume from its log.

A gid is a global transaction ID, a branch is one call within a transaction, and a scheme is a commit protocol.

With `retry_aborted`, a new attempt replaces the row of a finished one. Events name the `owner` token of their
attempt, and an instance only updates its own rows, so a late event or a retried write cannot reach the next
attempt.
"""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Sequence
from types import TracebackType
from typing import Any, NamedTuple, Protocol, Self

from rpcfw._core.runtime.shielding import shielded
from rpcfw._core.text.logs import get_logger
from rpcfw._core.text.repeats import counting_repeats
from rpcfw.crash_points import crash_point
from rpcfw.errors import Code, RpcError
from rpcfw.transactions.coordinator.machine import Decisions, Event, Expire, Message, State, advance

PRUNING_S = 3600.0
"""Maximum interval between searches for expired transactions."""
MOST_AT_ONCE = 1000
"""Maximum number of events per write."""
_RECOVERY_S = 1.0
_logger = get_logger("rpcfw.transactions")

Tell = Callable[[Message, Any], Coroutine[Any, Any, None]]
"""A function that sends a message to a branch and retries until the branch replies.

Its second argument is the `ActiveTransactions` that produced the message.
"""


class Posted(NamedTuple):
    """An event, or the initial state of a new transaction, with a future that resolves once it is logged."""

    gid: str
    event: Event | State
    written: asyncio.Future[State]
    owner: str | None = None


class Superseded(Exception):
    """Another coordinator has taken over this log."""


class Log(Protocol):
    """Durable storage for a coordinator."""

    async def start(self) -> tuple[Any, list[State]]:
        """Take over the log. Return the new epoch and the unfinished transactions.

        A coordinator may call this again to recover from a failed write. That raises Superseded if another coordinator
        has taken over in the meantime.
        """
        ...

    async def write(self, changes: Sequence[tuple[State, Event | None]]) -> None:
        """Durably store states and the events that produced them. An event of None marks a transaction's start.

        Raises Superseded if another coordinator has taken over. After any error, some changes may have been stored.
        """
        ...

    async def read(self, gid: str) -> State | None:
        """Return the state of a transaction, or None if it does not exist."""
        ...

    async def prune(self, keep_s: float) -> bool:
        """Delete a batch of transactions that finished over `keep_s` ago. Return whether more may remain."""
        ...


class ActiveTransactions:
    """The unfinished transactions of a coordinator. Entering the context takes over the log.

    Args:
        log: the transaction log. Only the most recently started instance may write to it.
        scheme_of: returns the scheme of a gid, or raises RpcError.
        tell: called with each message after the state that produced it has been logged.
        keep_s: how long to keep a finished transaction.

    Attributes:
        states: the logged state of each transaction, by gid.
        epoch: the epoch that started when this instance took over the log.
        has_stopped: whether this instance was closed or lost the log to another one.
    """

    def __init__(self, log: Log, scheme_of: Callable[[str], Decisions], tell: Tell, keep_s: float) -> None:
        self.states: dict[str, State] = {}
        self.epoch: Any = None
        self.has_stopped = False
        self._log = log
        self._scheme = scheme_of
        self._deliver = tell
        self._keep_s = keep_s
        self._changed: dict[str, asyncio.Future[None]] = {}
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._needs_reload = False
        """Whether the log may contain changes that are missing from memory."""
        self._posted: asyncio.Queue[Posted | None] = asyncio.Queue()
        self._tasks: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Self:
        """Take over the log and resume all unfinished transactions."""
        await self._take_over()
        self._start_task(self._write())
        self._start_task(self._prune())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Stop. Unfinished transactions resume on the next start."""
        self._stop()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def post(self, gid: str, event: Event | State, owner: str | None = None) -> asyncio.Future[State]:
        """Apply an event, and return a future for the logged state. Cancelling the future does not stop the write.

        If an aborted gid can be started again, pass the `owner` of the attempt that the event belongs to.
        """
        self._scheme(gid)  # raises RpcError for an invalid gid
        written: asyncio.Future[State] = asyncio.get_running_loop().create_future()
        if self.has_stopped:
            _fail(written, taken_over())
        else:
            self._posted.put_nowait(Posted(gid, event, written, owner))
        return written

    def reload(self) -> None:
        """Read the unfinished transactions from the log again, before the next event is applied."""
        self._needs_reload = True
        self._posted.put_nowait(None)  # wake the task that writes

    async def until(self, gid: str, holds: Callable[[State], bool]) -> State:
        """Wait until the state satisfies `holds`. Raises RpcError if the transaction does not exist."""
        while True:
            state = self.states.get(gid) or await self._log.read(gid)
            if state is None:
                raise unknown(gid)
            if holds(state):
                return state
            changed = self._changed.get(gid)
            if changed is None:
                changed = self._changed[gid] = asyncio.get_running_loop().create_future()
            if self.has_stopped:
                raise taken_over()
            await shielded(changed)

    def is_pending(self, message: Message) -> bool:
        """Return whether the message still has to be sent."""
        state = self.states.get(message.gid)
        return state is not None and message in self._scheme(message.gid).messages(state)

    def give_up(self) -> None:
        """Stop because another coordinator has taken over the log."""
        if not self.has_stopped:
            _logger.warning("another coordinator has taken over the log; this one has stopped")
            self._stop()

    async def _take_over(self) -> None:
        """Start a new epoch and reload the log, which may be ahead of memory after a failed write."""
        self._needs_reload = False
        self.epoch, unfinished = await self._log.start()
        # These transactions are unfinished in memory but not in the log, so read their final states.
        stale = self.states.keys() - {state.gid for state in unfinished}
        read = [seen_by(self.states[gid].owner, await self._log.read(gid)) for gid in stale]
        for number, state in enumerate([*unfinished, *filter(None, read)]):
            if number % 100 == 0:
                await asyncio.sleep(0)  # yield to the event loop during a long recovery
            before = self.states.get(state.gid)
            self._enter(state)
            scheme = self._scheme(state.gid)
            # `state.action` is the last request to the branches, such as "prepare" in two-phase commit. If the outcome
            # is still open after a request, the coordinator was collecting votes. The last condition exempts a phase in
            # which the scheme ignores a timeout.
            is_voting = state.action and state.outcome == "open" and scheme.step(state, Expire()) != state
            # The previous coordinator stopped while it collected votes. Without a logged decision, the transaction
            # aborts ("presumed abort").
            if before is None and is_voting:
                self.post(state.gid, Expire())
                continue
            already_sent = () if before is None else scheme.messages(before)
            for message in scheme.messages(state):
                if message not in already_sent:
                    self._start_task(self._deliver(message, self))

    async def _write(self) -> None:
        while True:
            posted = []
            with contextlib.suppress(TimeoutError):  # recover from a failed write even if no event arrives
                async with asyncio.timeout(_RECOVERY_S if self._needs_reload else None):
                    posted.append(await self._posted.get())
            while not self._posted.empty() and len(posted) < MOST_AT_ONCE:
                posted.append(self._posted.get_nowait())
            batch = [each for each in posted if each is not None]
            try:
                if self._needs_reload:
                    await self._take_over()
                await self._write_batch(batch)
            except Superseded:
                self.give_up()
            except Exception as error:
                counting_repeats(_logger, None, error).error(
                    "the log of transactions cannot be written: %r", error
                )
                self._needs_reload = True
                for each in batch:
                    _fail(each.written, RpcError(Code.UNAVAILABLE, "the log cannot be written"))
            finally:
                for each in batch:
                    # This only affects futures that are still pending, because the coordinator stopped during the
                    # write.
                    _fail(each.written, taken_over())

    async def _write_batch(self, batch: Sequence[Posted]) -> None:
        states: dict[str, State] = {}
        changes: list[tuple[State, Event | None]] = []
        messages: list[Message] = []
        results: list[tuple[asyncio.Future[State], State]] = []
        for gid, event, written, owner in batch:
            latest = states.get(gid) or self.states.get(gid) or await self._log.read(gid)
            before = seen_by(owner, latest)
            if isinstance(event, State):
                # Starting a transaction that already exists changes nothing.
                after = before or event
            elif before is None:
                _fail(written, unknown(gid))
                continue
            else:
                after, new_messages = advance(self._scheme(gid), before, event)
                messages += new_messages
            if after != before:
                states[gid] = after
                changes.append((after, None if isinstance(event, State) else event))
            results.append((written, after))
        if changes:
            crash_point("transactions are to be written")
            await self._log.write(changes)
            crash_point("transactions are written")
        for state in states.values():
            self._enter(state)
        for written, state in results:
            if not written.done():
                written.set_result(state)
        for message in messages:
            self._start_task(self._deliver(message, self))

    def _enter(self, state: State) -> None:
        """Make a logged state the current state."""
        if state.is_over:
            self.states.pop(state.gid, None)
        else:
            self.states[state.gid] = state
        if state.outcome != "open":
            timer = self._timers.pop(state.gid, None)
            if timer is not None:
                timer.cancel()
        elif state.gid not in self._timers:
            self._timers[state.gid] = asyncio.get_running_loop().call_later(
                state.timeout_s, self._expire, state.gid, state.owner
            )
        changed = self._changed.pop(state.gid, None)
        if changed is not None:
            changed.set_result(None)

    def _expire(self, gid: str, owner: str) -> None:
        def retry(written: asyncio.Future[State]) -> None:
            if written.exception() and gid in self._timers and not self.has_stopped:
                self._timers[gid] = asyncio.get_running_loop().call_later(
                    _RECOVERY_S, self._expire, gid, owner
                )

        self.post(gid, Expire(), owner).add_done_callback(retry)

    async def _prune(self) -> None:
        while True:
            pause_s = min(self._keep_s / 10, PRUNING_S)
            try:
                if await self._log.prune(self._keep_s):
                    pause_s = 0.0  # continue immediately, but let other writes run first
            except Superseded:
                self.give_up()
            except Exception as error:
                counting_repeats(_logger, None, error).exception("finished transactions cannot be pruned")
            await asyncio.sleep(pause_s)

    def _stop(self) -> None:
        """Cancel all work and fail all waiting callers."""
        self.has_stopped = True
        for timer in self._timers.values():
            timer.cancel()
        for task in self._tasks:
            task.cancel()
        while not self._posted.empty():
            if (posted := self._posted.get_nowait()) is not None:
                _fail(posted.written, taken_over())
        for changed in self._changed.values():
            _fail(changed, taken_over())

    def _start_task(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def seen_by(owner: str | None, latest: State | None) -> State | None:
    """Return the state of an owner's attempt. If a later attempt has replaced it, it was aborted and undone."""
    if latest is None or owner is None or owner == latest.owner:
        return latest
    return State(latest.gid, latest.timeout_s, outcome="aborted", owner=owner)


def unknown(gid: str) -> RpcError:
    """Return the error for a transaction that does not exist."""
    return RpcError(Code.NOT_FOUND, f"there is no transaction {gid!r}")


def taken_over() -> RpcError:
    """Return the error for a coordinator that has lost the log."""
    return RpcError(Code.UNAVAILABLE, "another coordinator has taken over")


def _fail(written: asyncio.Future[Any], error: RpcError) -> None:
    if not written.done():
        written.set_exception(error)
        written.exception()  # mark the exception as retrieved in case there is no waiter
