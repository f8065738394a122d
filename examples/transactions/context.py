"""The caller's API for transactions: an ``async with`` block whose calls become branches.

Each client that takes part needs the `enlist` middleware::

    transaction = Transactions(coordinator)
    stock = rpcfw.connect(url, middleware=[transaction.enlist]).stub(Stock)
    async with transaction("tcc", timeout_s=5.0):
        await stock.reserve("tea", 2)
"""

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
"""Metadata key for the gid of the transaction that a call will start."""
ABORT_S = 1.0
"""Timeout for notifying the coordinator of an abort. If that fails, the transaction's own timeout aborts it."""


@dataclasses.dataclass(slots=True)
class _Block:
    """A transaction started by this process. It cannot be committed after one of its calls fails."""

    gid: str
    failure: str = ""
    running: int = 0
    is_over: bool = False


_current: ContextVar[_Block | None] = ContextVar("transaction", default=None)
_used: ContextVar[str] = ContextVar("transaction_id_used", default="")


def new_id(size: int = 8) -> str:
    """Return `size` random bytes in hex. They are reproducible in a simulation, but `random.seed` has no effect."""
    rng: random.Random = random.SystemRandom()
    with contextlib.suppress(RuntimeError, AttributeError):  # there is no loop, or it is not simulated
        rng = asyncio.get_running_loop().new_rng()  # type: ignore[attr-defined]
    return rng.randbytes(size).hex()


def new_gid(scheme: str) -> str:
    """Return a new unique global transaction ID (gid)."""
    return f"{scheme}-{new_id()}"


def identified(scheme: str) -> rpcfw.Middleware:
    """Return client middleware for methods that start a transaction and declare `OutcomeUnknown`.

    If a call fails in a way that may have left the transaction committed, such as a timeout, the middleware raises
    `OutcomeUnknown` with the gid. To know the gid in advance, set it yourself:
    ``rpcfw.with_options(stub, metadata={ID: new_gid(scheme)})``.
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
    """Return the gid chosen by the caller for the first transaction of this call, otherwise a new gid."""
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
    """Starts transactions on a coordinator and enlists calls in them."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator

    @contextlib.asynccontextmanager
    async def __call__(self, scheme: str, *, timeout_s: float = 5.0) -> AsyncIterator[str]:
        """Run a transaction and yield its gid.

        The transaction commits once the block has exited and its calls have returned. It aborts if the block or one
        of its branches raises an exception, or if the outcome of any other call is unknown. Blocks cannot be nested.

        Args:
            scheme: the transaction scheme, such as ``tcc``.
            timeout_s: abort the transaction if the block takes longer than this.

        Raises:
            Aborted: a call failed or the block timed out. All effects are eventually rolled back.
            OutcomeUnknown: the coordinator did not report the outcome in time. Also raised for a gid that the caller
                set with `ID`, if it was already used or the coordinator did not confirm the start.
        """
        outer = _current.get()
        inside: object = outer.gid if outer and not outer.is_over else None
        with contextlib.suppress(LookupError):
            call = rpcfw.current_call()
            inside = inside or (None if call.is_over else call.metadata.get(GID))
        if inside:
            message = (
                f"transactions cannot be nested; remove the inner block, and its calls will join {inside!r}"
            )
            raise rpcfw.RpcError(rpcfw.Code.FAILED_PRECONDITION, message)
        gid = wanted_gid(scheme)
        try:
            await self._coordinator.begin(gid, timeout_s, new_id())
        except TooLate:
            raise OutcomeUnknown(gid) from None
        except rpcfw.RpcError as error:
            if gid == _used.get():  # the caller chose the gid, so a retry may still start the transaction
                raise OutcomeUnknown(gid) from error
            raise Aborted(gid, str(error)) from error
        block = _Block(gid)
        token = _current.set(block)
        try:
            expires = asyncio.get_running_loop().time() + timeout_s
            yield gid
            await asyncio.sleep(0.001)  # let tasks that the block has just created start their calls
            while block.running and not block.failure:
                await asyncio.sleep(0.01)
                if asyncio.get_running_loop().time() > expires:
                    block.failure = f"a call was still running after {timeout_s:g} s"
            if block.failure:
                raise Aborted(gid, block.failure)
        except BaseException as error:
            await self._abort(gid)
            if isinstance(error, rpcfw.RpcError | TooLate):
                raise Aborted(gid, str(error)) from error
            raise
        finally:
            block.is_over = True
            _current.reset(token)
        crash_point("calls are made")
        if await self._commit(gid, timeout_s) != "committed":
            raise Aborted(gid, f"it was open for longer than {timeout_s:g} s")

    async def _abort(self, gid: str) -> None:
        with rpcfw.detached(), contextlib.suppress(rpcfw.RpcError, TimeoutError):
            async with asyncio.timeout(ABORT_S):
                await self._coordinator.decide(gid, False)

    async def _commit(self, gid: str, timeout_s: float) -> Outcome:
        """Request a commit, retrying until the timeout. After the timeout, the outcome is unknown."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while True:
                    with contextlib.suppress(rpcfw.RpcError):
                        return await self._coordinator.decide(gid, True)
                    await asyncio.sleep(0.1)
        raise OutcomeUnknown(gid)

    def enlist(self, handler: rpcfw.Handler) -> rpcfw.Handler:
        """Client middleware that registers each call in a transaction as a branch before sending it.

        This includes nested calls that a handler makes while serving a branch, if its client has this middleware.
        """

        async def send(call: rpcfw.Call, gid: str, scheme: Scheme | None) -> Any:
            if scheme is None:
                return await handler(call.with_metadata({GID: gid}))
            branch = new_id(4)
            await self._coordinator.enlist(gid, branch, call.method.path, scheme.note)
            return await handler(call.with_metadata({GID: gid, BRANCH: branch}))

        async def enlisted(call: rpcfw.Call) -> Any:
            own = _current.get()
            gid = own.gid if own else call.metadata.get(GID)
            if not isinstance(gid, str):
                return await handler(call)
            block, scheme = own or _Block(gid), call.method.marker(Scheme)
            if scheme and not gid.startswith(f"{scheme.scheme}-"):
                raise rpcfw.RpcError(
                    rpcfw.Code.FAILED_PRECONDITION,
                    f"{call.method.path} uses the scheme {scheme.scheme} and cannot take part in {gid}",
                )
            if block.is_over:
                if scheme:
                    raise TooLate(gid)
                return await handler(call)
            block.running += 1
            try:
                return await send(call, gid, scheme)
            except BaseException as error:
                # A commit is unsafe after a failed branch, or after a call that may still be running branches.
                if scheme or not isinstance(error, Exception) or getattr(error, "executed", True) is None:
                    block.failure = f"{call.method.path} failed: {error!r}"
                    if scheme and not own:
                        await self._abort(gid)
                raise
            finally:
                block.running -= 1

        return Propagate(GID)(enlisted)
