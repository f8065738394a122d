"""A coordinator's unfinished transactions, and the task that logs their events.

The task writes all pending events in one local transaction before it sends the resulting messages. A restarted
coordinator can therefore resume from its log.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Sequence
from types import TracebackType
from typing import Any, Self

import rpcfw
from examples.transactions.contract import Epoch
from examples.transactions.log import Log, Superseded
from examples.transactions.machine import Event, Expire, Message, State, advance, locked
from examples.transactions.row_locks import RowLocks
from examples.transactions.scheme import Scheme
from rpcfw.crash_points import crash_point

PRUNING_S = 3600.0
"""Maximum interval between searches for expired transactions."""
MOST_AT_ONCE = 1000
"""Maximum number of events per write."""
_logger = logging.getLogger("examples.transactions")

Posted = tuple[str, Event | State, asyncio.Future[State]]
"""A gid, an event (or the initial state of a new transaction) and a future that resolves once it is logged."""
Tell = Callable[[Message, "ActiveTransactions"], Coroutine[Any, Any, None]]
"""A function that sends a message to a branch and retries until the branch replies."""


class ActiveTransactions:
    """The unfinished transactions of a coordinator. Entering the context takes over the log.

    Args:
        log: the transaction log. Only the most recently started instance may write to it.
        schemes: the supported transaction schemes.
        tell: called with each message after the state that produced it has been logged.
        keep_s: how long to keep a finished transaction.

    Attributes:
        states: the logged state of each transaction, by gid.
        locks: the row locks of all transactions.
        epoch: the epoch that started when this instance took over the log.
        has_stopped: whether this instance was closed or lost the log to another one.
    """

    def __init__(self, log: Log, schemes: Sequence[type[Scheme]], tell: Tell, keep_s: float) -> None:
        self.states: dict[str, State] = {}
        self.locks = RowLocks()
        self.epoch: Epoch | None = None
        self.has_stopped = False
        self._log = log
        self._schemes = {scheme.scheme: scheme for scheme in schemes}
        self._tell = tell
        self._keep_s = keep_s
        self._changed: dict[str, asyncio.Future[None]] = {}
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._is_unsure = False
        """Whether the log may contain changes that are missing from memory."""
        self._posted: asyncio.Queue[Posted] = asyncio.Queue()
        self._tasks: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Self:
        """Take over the log and resume all unfinished transactions."""
        await self._take_over()
        self._run(self._write())
        self._run(self._prune())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Stop. Unfinished transactions resume on the next start."""
        self._stop()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def post(self, gid: str, event: Event | State) -> State:
        """Apply an event and return the new state once it is logged. Cancelling the caller does not stop the write."""
        self._scheme(gid)
        if self.has_stopped:
            raise taken_over()
        written: asyncio.Future[State] = asyncio.get_running_loop().create_future()
        self._posted.put_nowait((gid, event, written))
        return await written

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
            await asyncio.shield(changed)

    def is_pending(self, message: Message) -> bool:
        """Return whether the message still has to be sent."""
        state = self.states.get(message.gid)
        return state is not None and message in self._scheme(message.gid).messages(state)

    def release(self, gid: str) -> None:
        """Release the row locks that a transaction no longer needs. An open transaction keeps all its locks."""
        state = self.states.get(gid)
        if state is None or state.outcome != "open":
            self.locks.release(gid, set() if state is None else locked(state))

    def give_up(self) -> None:
        """Stop because another coordinator has taken over the log."""
        if not self.has_stopped:
            _logger.warning("another coordinator has taken over the log; this one has stopped")
            self._stop()

    def _scheme(self, gid: str) -> type[Scheme]:
        name = gid.partition("-")[0]
        if name not in self._schemes:
            known = ", ".join(self._schemes)
            raise rpcfw.RpcError(
                rpcfw.Code.INVALID_ARGUMENT, f"gid={gid!r} does not start with a known scheme: {known}"
            )
        return self._schemes[name]

    async def _take_over(self) -> None:
        """Start a new epoch and reload the log, which may be ahead of memory after a failed write."""
        self.epoch, unfinished = await self._log.start()
        self._is_unsure = False
        stale = self.states.keys() - {state.gid for state in unfinished}
        read = [await self._log.read(gid) for gid in stale]
        for number, state in enumerate([*unfinished, *filter(None, read)]):
            if number % 100 == 0:
                await asyncio.sleep(0)  # yield to the event loop during a long recovery
            before = self.states.get(state.gid)
            self._enter(state)
            scheme = self._scheme(state.gid)
            is_voting = state.action and state.outcome == "open" and scheme.step(state, Expire()) != state
            if before is None and is_voting:  # presumed abort
                self._posted.put_nowait((state.gid, Expire(), asyncio.get_running_loop().create_future()))
                continue
            told = () if before is None else scheme.messages(before)
            for message in scheme.messages(state):
                if message not in told:
                    self._run(self._tell(message, self))

    async def _write(self) -> None:
        while True:
            batch = [await self._posted.get()]
            while not self._posted.empty() and len(batch) < MOST_AT_ONCE:
                batch.append(self._posted.get_nowait())
            try:
                if self._is_unsure:
                    await self._take_over()
                await self._write_batch(batch)
            except Superseded:
                self.give_up()
            except Exception:
                _logger.exception("the log of transactions cannot be written")
                self._is_unsure = True
                for _, _, written in batch:
                    _fail(written, rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "the log cannot be written"))
            finally:
                for _, _, written in batch:
                    _fail(written, taken_over())

    async def _write_batch(self, batch: Sequence[Posted]) -> None:
        states: dict[str, State] = {}
        changes: list[tuple[State, Event | None]] = []
        messages: list[Message] = []
        results: list[tuple[asyncio.Future[State], State]] = []
        for gid, event, written in batch:
            before = states.get(gid) or self.states.get(gid) or await self._log.read(gid)
            if isinstance(event, State):
                after = before or event
            elif before is None:
                _fail(written, unknown(gid))
                continue
            else:
                after, following = advance(self._scheme(gid), before, event)
                messages += following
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
            self._run(self._tell(message, self))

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
            post = self._posted.put_nowait
            loop = asyncio.get_running_loop()
            expired = state.gid, Expire(), loop.create_future()
            self._timers[state.gid] = loop.call_later(state.timeout_s, post, expired)
        self.locks.take(state.gid, locked(state))
        self.release(state.gid)
        changed = self._changed.pop(state.gid, None)
        if changed is not None:
            changed.set_result(None)

    async def _prune(self) -> None:
        while True:
            pause_s = min(self._keep_s / 10, PRUNING_S)
            try:
                if await self._log.prune(self._keep_s):
                    pause_s = 0.0  # continue immediately, but let other writes run first
            except Superseded:
                self.give_up()
            except Exception:
                _logger.exception("finished transactions cannot be pruned")
            await asyncio.sleep(pause_s)

    def _stop(self) -> None:
        """Cancel all work and fail all waiting callers."""
        self.has_stopped = True
        for timer in self._timers.values():
            timer.cancel()
        for task in self._tasks:
            task.cancel()
        while not self._posted.empty():
            _fail(self._posted.get_nowait()[2], taken_over())
        for changed in self._changed.values():
            _fail(changed, taken_over())

    def _run(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def unknown(gid: str) -> rpcfw.RpcError:
    """Return the error for a transaction that does not exist."""
    return rpcfw.RpcError(rpcfw.Code.NOT_FOUND, f"there is no transaction {gid!r}")


def taken_over() -> rpcfw.RpcError:
    """Return the error for a coordinator that has lost the log."""
    return rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "another coordinator has taken over")


def _fail(written: asyncio.Future[Any], error: rpcfw.RpcError) -> None:
    if not written.done():
        written.set_exception(error)
        written.exception()  # mark the exception as retrieved in case there is no waiter
