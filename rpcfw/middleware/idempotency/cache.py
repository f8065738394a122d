"""IdempotencyCache, the server's half: a call that comes again with its key gets the first outcome, and does not run.

The client's half is `IdempotencyKeys`; `Retry` makes a call again. Such a call names the memory that may know it. Where
the server has another memory, or has forgotten the call, it refuses it rather than run it twice.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from typing import Any

import msgspec

from rpcfw._core.call import Call, Handler
from rpcfw._core.codec import plan_of
from rpcfw._core.idempotency_keys import KEY, MEMORY, SPAN
from rpcfw._core.interface import CallKind, MethodSpec
from rpcfw._core.text.logs import get_logger
from rpcfw.errors import Code, Origin, Redirect, RpcError
from rpcfw.middleware.idempotency.identity import digest_of, key_of, reused_key
from rpcfw.middleware.idempotency.outcome import Outcome, copy_of, error_to_keep, unknown, unknown_outcome
from rpcfw.middleware.idempotency.store import MARGIN_S, IdempotencyStore, MemoryIdempotencyStore

logger = get_logger("rpcfw")

_PACKED_KEY = KEY.encode()
_DRIFT = 0.05
"""By how much the clocks of two hosts may differ in speed."""


class IdempotencyCache:
    """Middleware of servers: runs a call that carries a key once, however often it comes.

    The outcome, result or error, is remembered, and a call that comes again gets it. One that comes while the first
    still runs waits for it. If the caller's connection breaks, the handler goes on until the call's deadline, for its
    caller comes again; it is cancelled when nobody waits for it any more. What the handler sent beside its reply, as
    metadata, is not sent again. Calls without a key, and those with streams, pass untouched.

    A key names one call of a method. With other arguments it is refused, with INVALID_ARGUMENT: the outcome of another
    call would be the wrong answer. So decoding a message must always give the same arguments: no random defaults.
    Where callers log in, a key is that of one user: the same key of somebody else names another call.

    Put it last, after what refuses calls: a refusal must not be taken for the outcome of a call.

    Args:
        keep_s: an outcome is remembered this long, in seconds, at least 30.
        max_entries: outcomes remembered at a time. To be of use after a lost connection, that should be as many calls
            as come within the longest deadline and half a minute.
        max_bytes: for their results.
        store: where they are remembered, instead of in memory; the three above are then its own matter. Where handlers
            raise `Redirect`, give it a method ``async def forget(key, method)``, for calls that have not run after all.
    """

    def __init__(
        self,
        keep_s: float = 600.0,
        *,
        max_entries: int = 10_000,
        max_bytes: int = 64 * 1024 * 1024,
        store: IdempotencyStore | None = None,
    ) -> None:
        if store is None:
            store = MemoryIdempotencyStore(keep_s, max_entries=max_entries, max_bytes=max_bytes)
        self._store = store
        self._running: dict[bytes, _Run] = {}

    @property
    def memory(self) -> str:
        """The name of what is remembered here, which the server tells its clients in the handshake."""
        return self._store.memory

    def __call__(self, handler: Handler) -> Handler:
        """Wrap a handler."""

        async def run_once(call: Call) -> Any:
            if _PACKED_KEY not in call.metadata_bytes or call.method.kind is not CallKind.UNARY:
                return await handler(call)
            metadata = call.metadata
            key = key_of(call, metadata)
            if not key:
                return await handler(call)
            since = self._earliest(call, metadata)
            digest = digest_of(call.arguments)
            run = self._running.get(key)
            joined = run is not None
            if run is None:
                running = self._run(handler, call, (key, digest), since)
                run = self._running[key] = _Run(running, call.method.path, digest)
                run.task.add_done_callback(lambda _: self._running.pop(key, None))
            elif run.digest != digest:
                raise reused_key(call)
            await run.wait(call)
            if run.task.cancelled():
                raise unknown_outcome(call.method, "it was cancelled while running")
            if joined and run.task.exception() is not None:
                raise copy_of(run.task.exception())  # each caller's traceback is its own
            return run.task.result()

        return run_once

    def _earliest(self, call: Call, metadata: Mapping[str, str | bytes]) -> float | None:
        """The time before which no attempt of this call came; None for the first attempt.

        Raises RpcError ABORTED when the first one went to another memory.
        """
        memory = metadata.get(MEMORY)
        if memory is None:
            return None
        if memory != self._store.memory:
            raise unknown_outcome(call.method, "the server has been restarted since, or it is another one")
        try:
            span_s = float(metadata.get(SPAN, ""))
        except ValueError:
            return -math.inf
        if not 0 <= span_s < math.inf or call.deadline == math.inf:
            return -math.inf
        return call.deadline - span_s * (1 + _DRIFT) - MARGIN_S

    async def _run(
        self, handler: Handler, call: Call, identity: tuple[bytes, bytes], since: float | None
    ) -> Any:
        """The outcome that the store knows, or else that of the handler, which the store is told."""
        method, (key, digest) = call.method, identity
        known = await self._store.begin(key, method, since)
        if known is not None:
            if known.digest not in (b"", digest):
                raise reused_key(call)
            if known.error is not None:
                raise copy_of(known.error)
            return plan_of(method.result).decode(known.result)
        try:
            result = await handler(call)
        except asyncio.CancelledError:
            await self._keep(identity, method, unknown(method, "it was cancelled while running"))
            raise
        except Exception as error:
            is_redirect = isinstance(error, Redirect) and error.origin is Origin.LOCAL
            forget = getattr(self._store, "forget", None) if is_redirect else None
            if (
                isinstance(error, RpcError)
                and not is_redirect
                and getattr(call.server_context, "begun", False)
            ):
                # the handler ran, even if a call that it made was refused; callers that come again learn so too
                error.executed = True
            if forget is not None:  # it has not run, and may come back when this node is the one for it
                await forget(key, method)
            else:
                await self._keep(identity, method, Outcome(error=error_to_keep(method, error)))
            raise
        try:
            encoded = plan_of(method.result).encode(result)
            outcome = Outcome(encoded if isinstance(encoded, bytes) else b"".join(encoded))
        except Exception as problem:  # the server says so to the caller in its own words
            message = f"{method.path}: its result cannot be serialized: {problem}"
            outcome = Outcome(error=RpcError(Code.INTERNAL, message, executed=True))
        await self._keep(identity, method, outcome)
        return result

    async def _keep(self, identity: tuple[bytes, bytes], method: MethodSpec, outcome: Outcome) -> None:
        key, digest = identity
        try:
            await self._store.finish(key, method, msgspec.structs.replace(outcome, digest=digest))
        except Exception as problem:
            logger.warning("the outcome of a call of %s is not remembered: %s", method.path, problem)


class _Run:
    """One run of a handler, and how many calls wait for it."""

    __slots__ = ("_waiting", "digest", "task")

    def __init__(self, run: Any, path: str, digest: bytes) -> None:
        self.digest = digest
        self.task: asyncio.Task[Any] = asyncio.get_running_loop().create_task(run, name=path)
        self.task.add_done_callback(_retrieve_exception)
        self._waiting = 0

    async def wait(self, call: Call) -> None:
        """Wait until it has ended. When the last call that waits is cancelled, the run is too."""
        self._waiting += 1
        try:
            await asyncio.wait((self.task,))
        except asyncio.CancelledError:
            await self._outlive_connection(call)
            if self._waiting == 1 and not self.task.done():
                self.task.cancel()
                await asyncio.wait((self.task,))  # a handler counts until it has really ended
            raise
        finally:
            self._waiting -= 1

    async def _outlive_connection(self, call: Call) -> None:
        """Where only the connection broke, let the run go on, until the deadline or a second cancellation."""
        task, loop = asyncio.current_task(), asyncio.get_running_loop()
        if not (call.server_context is not None and call.server_context.orphaned) or (
            task is not None and task.cancelling() > 1
        ):
            return
        try:
            left_s = None if call.deadline == math.inf else max(0.0, call.remaining_s(loop))
            await asyncio.wait((self.task,), timeout=left_s)
        except asyncio.CancelledError:
            return  # the first one is raised as soon as the run has been told


def _retrieve_exception(task: asyncio.Task[Any]) -> None:
    """No caller may be left to take the error, and asyncio would log it then."""
    if not task.cancelled():
        task.exception()


Dedupe = IdempotencyCache  # the older name
