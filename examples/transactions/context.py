"""Transactions as their callers write them: a block, and the calls in it.

The clients that make the calls need a middleware::

    transaction = Transactions(coordinator)
    stock = rpcfw.connect(url, middleware=[transaction.enlist]).stub(Stock)
    async with transaction("tcc", timeout_s=5.0):
        await stock.reserve("tea", 2)
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import random
from collections.abc import AsyncIterator
from contextvars import ContextVar
from typing import Any

import rpcfw
from examples.transactions.contract import Aborted, Coordinator, OutcomeUnknown, TooLate
from examples.transactions.machine import Outcome
from examples.transactions.scheme import BRANCH, GID, Scheme
from rpcfw.crash_points import crash_point
from rpcfw.middleware import Propagate

ID = "transaction-id"
"""Metadata of a call: the gid for the transaction that it will begin."""
ABORT_S = 1.0
"""How long to try to tell the coordinator of an abort. If it does not hear of it, its timeout does the same."""


@dataclasses.dataclass(slots=True)
class _Block:
    """A transaction that this process has begun. Once one of its calls has failed it cannot be committed."""

    gid: str
    failure: str = ""


_current: ContextVar[_Block | None] = ContextVar("transaction", default=None)
_used: ContextVar[str] = ContextVar("transaction_id_used", default="")


def new_gid(scheme: str) -> str:
    """A name for a transaction that none has yet."""
    return f"{scheme}-{random.randbytes(8).hex()}"


def identified(scheme: str) -> rpcfw.Middleware:
    """Client middleware for callers of methods that begin a transaction and declare `OutcomeUnknown`.

    They get that, with the gid, for each failure after which the transaction may be committed, such as a deadline. To
    know the gid before the call, give it one: ``rpcfw.with_options(stub, metadata={ID: new_gid(scheme)})``.
    """

    def middleware(handler: rpcfw.Handler) -> rpcfw.Handler:
        async def identify(call: rpcfw.Call) -> Any:
            if OutcomeUnknown not in call.method.raises:
                return await handler(call)
            gid = _checked(call.metadata.get(ID) or new_gid(scheme), scheme)
            try:
                return await handler(call.with_metadata({ID: gid}))
            except rpcfw.RpcError as error:
                if error.executed is False:
                    raise
                raise OutcomeUnknown(gid) from error

        return identify

    return middleware


def wanted_gid(scheme: str) -> str:
    """The gid that the caller of this method has chosen, for the first transaction that it begins."""
    try:
        gid = rpcfw.current_call().metadata.get(ID)
    except LookupError:
        gid = None
    if gid is None or gid == _used.get():
        return new_gid(scheme)
    _used.set(_checked(gid, scheme))
    return _used.get()


def _checked(gid: object, scheme: str) -> str:
    if isinstance(gid, str) and gid.startswith(f"{scheme}-"):
        return gid
    message = f"{ID}={gid!r} does not begin with the scheme of the transaction; call new_gid({scheme!r})"
    raise rpcfw.RpcError(rpcfw.Code.INVALID_ARGUMENT, message)


class Transactions:
    """Begins transactions at a coordinator, and makes calls a part of them."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator

    @contextlib.asynccontextmanager
    async def __call__(self, scheme: str, *, timeout_s: float = 5.0) -> AsyncIterator[str]:
        """A transaction: committed after the block; aborted if that raises, or if one of its calls did. Gives the gid.

        Args:
            scheme: such as ``tcc``.
            timeout_s: after which it is aborted if the block has not ended.

        Raises:
            Aborted: a call failed, or the block took too long. Nothing is left of the transaction in the end.
            OutcomeUnknown: the coordinator did not say in time whether it is committed; or the caller has given it an
                `ID`, and has asked for it before, or the coordinator did not say that it has begun.
        """
        gid = wanted_gid(scheme)
        try:
            await self._coordinator.begin(gid, timeout_s, random.randbytes(8).hex())
        except TooLate:
            raise OutcomeUnknown(gid) from None
        except rpcfw.RpcError as error:
            if gid == _used.get():  # the caller's: the same call may come again, and begin it then
                raise OutcomeUnknown(gid) from error
            raise Aborted(gid, str(error)) from error
        block = _Block(gid)
        token = _current.set(block)
        try:
            yield gid
            if block.failure:
                raise Aborted(gid, block.failure)
        except BaseException as error:
            await self._abort(gid)
            if isinstance(error, rpcfw.RpcError | TooLate):
                raise Aborted(gid, str(error)) from error
            raise
        finally:
            _current.reset(token)
        crash_point("calls are made")
        if await self._commit(gid, timeout_s) != "committed":
            raise Aborted(gid, f"it was open for longer than {timeout_s:g} s")

    async def _abort(self, gid: str) -> None:
        with rpcfw.detached(), contextlib.suppress(rpcfw.RpcError, TimeoutError):
            async with asyncio.timeout(ABORT_S):
                await self._coordinator.decide(gid, False)

    async def _commit(self, gid: str, timeout_s: float) -> Outcome:
        """Ask until there is an answer: after giving up, the outcome is unknown."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while True:
                    with contextlib.suppress(rpcfw.RpcError):
                        return await self._coordinator.decide(gid, True)
                    await asyncio.sleep(0.1)
        raise OutcomeUnknown(gid)

    def enlist(self, handler: rpcfw.Handler) -> rpcfw.Handler:
        """Client middleware: calls within a transaction are known as its branches before they are made.

        So are those that a handler makes while it serves a branch, by a client that has this middleware.
        """

        async def enlisted(call: rpcfw.Call) -> Any:
            block = _current.get()
            gid = block.gid if block else call.metadata.get(GID)
            if not isinstance(gid, str):
                return await handler(call)
            scheme = call.method.marker(Scheme)
            if scheme is None:
                return await handler(call.with_metadata({GID: gid}))
            if not gid.startswith(f"{scheme.scheme}-"):
                raise rpcfw.RpcError(
                    rpcfw.Code.FAILED_PRECONDITION,
                    f"{call.method.path} is made for {scheme.scheme}, and cannot take part in {gid}",
                )
            branch = random.randbytes(4).hex()
            await self._coordinator.enlist(gid, branch, call.method.path, scheme.note)
            try:
                return await handler(call.with_metadata({GID: gid, BRANCH: branch}))
            except BaseException as error:  # it may have reserved something, or not: a commit would be wrong
                if block:
                    block.failure = f"{call.method.path} failed: {error!r}"
                else:
                    await self._abort(gid)
                raise

        return Propagate(GID)(enlisted)
