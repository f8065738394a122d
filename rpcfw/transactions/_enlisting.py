"""The client middleware that logs each step with its destination before sending it, and identifies outbox messages."""

from __future__ import annotations

import asyncio
import math
from typing import Any, NamedTuple

from msgspec.structs import replace

from rpcfw._core.call import Call, Handler
from rpcfw._core.interface import spec_of
from rpcfw.errors import Code, Origin, Redirect, RpcError
from rpcfw.transactions._block import Block, callers_transaction
from rpcfw.transactions._branches import branches_of
from rpcfw.transactions._context import (
    DATABASE_KEY,
    MESSAGE_KEY,
    STEP_KEY,
    TRANSACTION_KEY,
    current,
    current_block,
    current_trace,
    delivery_calls,
)
from rpcfw.transactions._markers import Step
from rpcfw.transactions._store import new_id, now_ms
from rpcfw.transactions.coordinator.machine import Enlist, Lock

_MAX_SERVERS = 4096


class Place(NamedTuple):
    """The destination of a step. It is stored in `Branch.rows`, which release 0.3.0 preserves. "" means unknown."""

    database: str = ""
    server: str = ""
    trace: str = ""
    has_run: str = ""


class _StepCall:
    """One call of a step. All its attempts that may have run went to the same database."""

    def __init__(self, block: Block, path: str, kind: str) -> None:
        self.block, self.event, self.place = block, Enlist(new_id(), path, kind), Place(trace=current_trace())
        self.attempts, self.is_logged, self._lock = 0, False, asyncio.Lock()

    async def begin_attempt(self, database: str, server: str) -> None:
        async with self._lock:
            place = self.place
            if not self.attempts:
                place = Place(database, server, place.trace)
            elif not place.database:
                place = place if server == place.server else place._replace(server="")
            elif database != place.database:
                problem = f"{self.event.method} may have run in another database, so it cannot be retried in this one"
                raise RpcError(Code.UNAVAILABLE, problem, executed=False)
            if place != self.place or not self.is_logged:
                self.place, self.is_logged, id = place, False, self.block.id
                enlisted = self.block.active.post(id, self.event)
                state = await self.block.active.post(id, Lock(self.event.branch, tuple(place)))
                await enlisted
                if state.outcome != "open":
                    raise _aborted(id)
                self.is_logged = True
            self.attempts += 1

    def record_success(self) -> None:
        self.block.before_abort.append(
            Lock(self.event.branch, tuple(self.place._replace(has_run="returned")))
        )


class Enlisting:
    """The outermost middleware of a stub. The client also calls `send_to_node` for each attempt."""

    def __init__(self, owner: object) -> None:
        self._owner = owner
        self._calls: dict[object, _StepCall] = {}
        self._databases: dict[str, tuple[str, float]] = {}

    def __call__(self, handler: Handler) -> Handler:
        """Wrap a client's handler."""

        async def enlisted(call: Call) -> Any:
            block: Block | None = current_block.get()
            step, path = call.method.marker(Step), call.method.path
            if step is None or step.kind == "inbox":
                id = block.id if block is not None and not block.is_closed else callers_transaction()
                call = call if id is None else call.with_metadata({TRANSACTION_KEY: id})
                called = delivery_calls.get()
                return await (handler(call) if called is None else _deliver(call, handler, called))
            if block is None or block.is_closed or block.owner is not self._owner:
                problem = (
                    f"{path} must be called inside `async with transactions.saga()`, and not by another step"
                )
                raise RpcError(Code.FAILED_PRECONDITION, problem, executed=False)
            with block.part():
                own = _StepCall(block, path, step.kind)
                self._calls[key := f"{step.kind} {own.event.branch}"] = own
                try:
                    result = await handler(call.with_metadata({TRANSACTION_KEY: block.id, STEP_KEY: key}))
                finally:
                    del self._calls[key]
                if not own.attempts:  # a middleware has replied, or has used another client
                    await own.begin_attempt("", "")
                return result

        return enlisted

    def send_to_node(self, send: Handler, address: str, call: Call) -> Any:
        """Send one attempt to the server that the balancer has selected."""
        step = call.method.marker(Step)
        return send(call) if step is None or step.kind == "inbox" else self._send_step(send, address, call)

    async def _send_step(self, send: Handler, address: str, call: Call, *, may_repeat: bool = True) -> Any:
        if (own := self._calls.get(call.metadata.get(STEP_KEY))) is None:
            raise _aborted(call.metadata.get(TRANSACTION_KEY))
        database = await self._database_at(send, address, call)
        await own.begin_attempt(database, address)
        try:
            result = await send(call.with_metadata({DATABASE_KEY: database}))
        except RpcError as error:
            has_moved = error.details.get(DATABASE_KEY) == database
            is_unsent = error.executed is False and error.origin is not Origin.REMOTE
            own.attempts -= has_moved or is_unsent or isinstance(error, Redirect)
            if has_moved:
                self._databases.pop(address, None)
            if not (has_moved and may_repeat):
                raise
            return await self._send_step(send, address, call, may_repeat=False)
        own.record_success()
        return result

    async def _database_at(self, send: Handler, address: str, call: Call) -> str:
        """Return the ID of a server's database, or "" if the server does not report one."""
        database, until = self._databases.get(address, ("", 0))
        if until != math.inf and until <= now_ms():
            method = spec_of(branches_of(call.method.service)).methods["database"]
            try:
                database = await send(
                    replace(call, method=method, arguments=(), reply_metadata=None, traffic=None)
                )
            except RpcError as error:
                if error.code in (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.RESOURCE_EXHAUSTED):
                    raise
                if error.code is not Code.UNIMPLEMENTED:
                    return ""
            if len(self._databases) >= _MAX_SERVERS:
                self._databases.clear()
            self._databases[address] = database, math.inf if database else now_ms(5)
        return database


def _aborted(id: object) -> RpcError:
    return RpcError(Code.ABORTED, f"the transaction {id!r} has been aborted", executed=False)


async def _deliver(call: Call, handler: Handler, acknowledged: set[str]) -> Any:
    """Make a call from a sink, with the ID of the message."""
    path = call.method.path
    if call.method.oneway:
        raise TypeError(f"{path} is one-way, so it cannot acknowledge a message")
    if MESSAGE_KEY in call.metadata:
        return await handler(call)
    if path in acknowledged and call.method.marker(Step) is not None:
        raise RuntimeError(
            f"{path} would skip a second call for a message; give each call its own {MESSAGE_KEY!r}"
        )
    acknowledged.add(path)
    try:
        return await handler(call.with_metadata({MESSAGE_KEY: current().id}))
    except BaseException:
        acknowledged.discard(path)
        raise
