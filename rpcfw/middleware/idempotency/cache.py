"""Server-side deduplication: a retry with a known idempotency key receives the stored outcome.

On the client, `IdempotencyKeys` adds the keys and `Retry` resends the call. A retry carries the ID of the store that
may hold its outcome. If the server has a different store or has evicted the entry, it rejects the retry to avoid
running the call twice.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import math
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from typing import Any

import msgspec

from rpcfw._core.call import Call, Handler
from rpcfw._core.call_scope import passed_guards
from rpcfw._core.idempotency_keys import (
    CHOSEN,
    KEY,
    MEMORY,
    PACKED_KEY,
    SPAN,
    check_uncached_key,
    is_lost_call,
    is_replicated_method,
)
from rpcfw._core.interface import CallKind, MethodSpec
from rpcfw._core.interface.dependencies import dependency_of, parameters_of
from rpcfw._core.method_codec import codec_of
from rpcfw._core.response_changes import ResponseChange, change_response, replay_guards, response_log
from rpcfw._core.result_copy import decode_copy, encode_copy
from rpcfw._core.results import (
    INSPECTED,
    before_exit,
    context_of,
    copy_for,
    detach,
    detach_error,
    encode_early,
    has_unflushed_rows,
)
from rpcfw._core.snapshot import SCALARS, Found, copy_error
from rpcfw._core.text.logs import get_logger
from rpcfw._core.tree import Reference, node_of
from rpcfw.errors import Code, Origin, Redirect, RpcError
from rpcfw.middleware.idempotency.identity import digest_of_call, is_reused, key_of, reused_key
from rpcfw.middleware.idempotency.outcome import (
    Outcome,
    error_to_keep,
    unknown,
    unknown_outcome,
    unreadable,
)
from rpcfw.middleware.idempotency.store import MARGIN_S, IdempotencyStore, MemoryIdempotencyStore

logger = get_logger("rpcfw")

_NONE = msgspec.msgpack.encode(None)
_DRIFT = 0.05
"""Maximum relative clock drift between two hosts."""
_State = tuple[Call, asyncio.Future[None], list[ResponseChange]]
"""The parts of a `_Run` that its task uses. The run itself would form a cycle with the task's exception."""


class IdempotencyCache:
    """Server middleware that runs a call at most once per idempotency key.

    The result or error is stored and returned for any retry with the same key. So are the status and headers from
    `rpcfw.http.set_response` and the metadata of a grpcio servicer, but other reply metadata is not stored. If a retry
    arrives while the first attempt is still running, the retry waits for its outcome. If the connection is lost, the
    handler keeps running until the call's deadline so that the client can retry. The handler is cancelled once no
    caller is waiting. Streaming calls and calls without a key are not affected.

    Keys are scoped to the method and, with authentication, to the user. Reusing a key with different arguments fails
    with `INVALID_ARGUMENT`. Arguments must therefore decode deterministically, so avoid random default values.

    Place this middleware last, so that rejections by other middleware are not stored as outcomes. Only middleware
    that commits the call, such as `around`, belongs after it.

    Args:
        keep_s: How long to keep an outcome, in seconds. Must be at least 30.
        max_entries: The maximum number of stored outcomes. To cover lost connections, allow for twice the calls that
            arrive within your longest timeout plus 30 seconds.
        max_bytes: The maximum total size of the stored results.
        store: A store to use instead of the in-memory one. If set, the three limits are ignored. If your handlers
            raise `Redirect`, the store should also implement `async def forget(key, method)` to release the keys of
            redirected calls.
        scope: A function that takes the `Call` and returns an ID for its caller, such as a tenant. Each ID has its own
            keys. Use it if a dependency identifies callers, because a replay runs no dependencies. The function may be
            async, must not block, and can raise `RpcError` to reject the call.

    Example:
        ```python
        rpcfw.serve(Shop(), middleware=[ConcurrencyLimit(100), IdempotencyCache()])
        ```
    """

    def __init__(
        self,
        keep_s: float = 600.0,
        *,
        max_entries: int = 10_000,
        max_bytes: int = 64 * 1024 * 1024,
        store: IdempotencyStore | None = None,
        scope: Callable[[Call], object] | None = None,
    ) -> None:
        if scope is not None:
            parameters = parameters_of(scope).values()
            if not parameters or any(dependency_of("scope", each) for each in parameters):
                raise TypeError(
                    f"scope must be a function that takes only the Call, without Depends, got {scope!r}"
                )
        if store is None:
            store = MemoryIdempotencyStore(keep_s, max_entries=max_entries, max_bytes=max_bytes)
        self._store, self._scope = store, scope
        self._with_dependencies: set[str] = set()  # the server adds the paths of such methods
        self._has_issuers = False  # set by a server that accepts tokens from several issuers
        self._running: dict[bytes, _Run] = {}

    @property
    def memory(self) -> str:
        """The ID of the `IdempotencyStore`, which the server sends to clients during the handshake."""
        # Each hides earlier keys.
        scopes = "+scope" * (self._scope is not None) + "+issuer" * self._has_issuers
        return self._store.memory + scopes

    def server_lifespan(self) -> AbstractAsyncContextManager[Any]:
        """Return the store's `server_lifespan()`, if it has one. `Server` enters it before it starts listening."""
        return getattr(self._store, "server_lifespan", nullcontext)()

    def __call__(self, handler: Handler) -> Handler:
        """Wrap a handler so that calls with an idempotency key run at most once."""

        async def run_once(call: Call) -> Any:
            if PACKED_KEY not in call.metadata_bytes:
                return await handler(call)
            if call.method.kind is not CallKind.UNARY:
                check_uncached_key(call.method, call.metadata_bytes)
                return await handler(call)
            metadata = call.metadata
            key = key_of(call, metadata)
            if not key:
                return await handler(call)
            if self._scope is not None or self._has_issuers:
                scope = None if self._scope is None else self._scope(call)
                key = key_of(call, metadata, await scope if inspect.isawaitable(scope) else scope)
                if self._has_issuers:  # the name of a user is only unique for one issuer
                    key = key_of(call, metadata, (key, str(call.principal.claims.get("iss"))))
                if is_replicated_method(call.method) and (
                    isinstance(metadata[KEY], str) or CHOSEN in metadata
                ):
                    call = call.with_metadata({KEY: key.hex()})
            if is_replicated_method(call.method):  # the members store its outcomes
                return await handler(call)
            if (
                self._scope is None
                and call.method.path in self._with_dependencies
                and isinstance(metadata[KEY], str)
            ):
                self._with_dependencies.remove(call.method.path)
                logger.warning(
                    "%s: the replay of a call with an idempotency key runs no dependencies; if a dependency "
                    "selects a tenant or checks the caller, use IdempotencyCache(scope=...)",
                    call.method.path,
                )
            since = self._earliest(call, metadata)
            digest = digest_of_call(call)
            while (run := self._running.get(key)) is not None and run.digest != digest:
                # Until the store has answered, either call may be the one with the wrong arguments.
                await asyncio.wait((run.reserved, run.task), return_when=asyncio.FIRST_COMPLETED)
                if run.reserved.done():
                    raise reused_key(call)
            if run is None:
                running = functools.partial(self._run, handler, (key, digest), since)
                run = self._running[key] = _Run(running, call, digest)
                run.task.add_done_callback(lambda _: self._running.pop(key, None))
            try:
                await run.wait(call)
                if run.task.cancelled():
                    raise unknown_outcome(call.method, "the handler was cancelled while running")
                if run.response and not (call is run.call and run.reserved.done()):  # this is a replay
                    owner, admit = replay_guards.get()
                    if owner is call.server_context and admit:
                        await admit(call, has_changes=True)
                    for change in run.response:
                        change_response(context_of(call) or call.server_context, *change)
                if not run.is_shared:
                    return run.task.result()
                if (error := run.task.exception()) is not None:
                    raise copy_error(error, with_trace=True)
                return copy_for(call, run.task.result())
            finally:
                del run  # its task may hold an error whose traceback refers to this frame

        return run_once

    def _earliest(self, call: Call, metadata: Mapping[str, str | bytes]) -> float | None:
        """Estimate the earliest time at which the original request for a retried call could have arrived.

        Returns `None` if the call is not a retry.

        Raises:
            RpcError: `ABORTED` if the first attempt went to a server with a different store.
        """
        memory = metadata.get(MEMORY)
        if memory is None:
            return None
        if memory != self.memory:
            raise unknown_outcome(call.method, "the server has been restarted or replaced")
        try:
            span_s = float(metadata.get(SPAN, ""))
        except ValueError:
            return -math.inf
        if not 0 <= span_s < math.inf or call.deadline == math.inf:
            return -math.inf
        return call.deadline - span_s * (1 + _DRIFT) - MARGIN_S

    async def _run(
        self, handler: Handler, identity: tuple[bytes, bytes], since: float | None, state: _State
    ) -> Any:
        """Return the stored outcome if there is one. Otherwise, run the handler and store its outcome."""
        call, reserved, response = state
        method, (key, digest) = call.method, identity
        known = await self._store.begin(key, method, since)
        if known is not None:
            if is_reused(call, digest, known.digest):
                raise reused_key(call)
            try:
                response += msgspec.msgpack.decode(known.response) if known.response else ()
                if known.error is None:
                    is_empty = response and known.result == _NONE
                    return None if is_empty else decode_copy(method.result, known.result)
            except Exception as problem:
                raise unreadable(method, problem) from problem
            raise copy_error(known.error)
        reserved.set_result(None)
        passed_guards.set(None)
        response_log.set((context_of(call), response))
        found: Found = []
        early: list[Any] = [call, ..., b""]
        before_exit.set(functools.partial(_encode_before_exit, early))
        try:
            result = detach(call, await handler(call), found)
        except asyncio.CancelledError:
            await self._keep(identity, method, unknown(method, "the handler was cancelled while running"))
            raise
        except Exception as error:
            detach_error(error)
            is_redirect = isinstance(error, Redirect) and error.origin is Origin.LOCAL
            is_shed = (
                isinstance(error, RpcError) and error.executed is False and "retry_after_s" in error.details
            )
            is_shed = is_shed and not getattr(call.server_context, "begun", True)
            has_run = not (is_redirect or is_shed or passed_guards.get() is False)
            forget = None if has_run else getattr(self._store, "forget", None)
            if (
                isinstance(error, RpcError)
                and not is_redirect
                and getattr(call.server_context, "begun", False)
            ):
                if is_lost_call(error):
                    error.details = {**error.details, "outcome": "unknown"}
                # The handler ran, even if one of its downstream calls was rejected. Retries must see this too.
                error.executed = True
            if forget is not None:  # the call did not run, and a retry may succeed
                await forget(key, method)
            else:
                failure = Outcome(error=error_to_keep(method, error), response=_encoded(response))
                await self._keep(identity, method, failure)
            raise
        finally:
            _, encoded, encoding = early
            early[:] = None, ..., b""  # work that the handler has started still refers to this list
        try:
            if response and result is None:  # a response without a body needs no result
                encoded, encoding = None, _NONE
            encoding = encoding if encoded is result else encode_copy(method.result, result)
            outcome = Outcome(encoding, response=_encoded(response))
        except Exception as problem:  # the server reports this error to the first caller itself
            code, why = Code.INTERNAL, f"failed to serialize the result: {problem}"
            if node_of(method.result).holds(Reference):
                code = Code.FAILED_PRECONDITION
                why = "the call has already run, but a result with references cannot be replayed; return an ID instead"
            outcome = Outcome(error=RpcError(code, f"{method.path}: {why}", executed=True))
        is_valid = outcome.error is None or node_of(method.result).holds(Reference)
        if is_valid and not has_unflushed_rows(found):
            is_valid = _encode_replies(call, self._running.get(key), result)
        try:
            await self._keep(identity, method, outcome)
        finally:
            context: Any = call.server_context
            if is_valid and (work := getattr(context, "after_reply", None)):
                is_abandoned, work.is_stored, work.is_held = work.is_held, True, False
                if is_abandoned or context.cancelled or context.ended:
                    work.start()  # the first request fails, but its retry receives this result
        return result

    async def _keep(self, identity: tuple[bytes, bytes], method: MethodSpec, outcome: Outcome) -> None:
        key, digest = identity
        if run := self._running.get(key):
            run.is_storing = True
        try:
            await self._store.finish(key, method, msgspec.structs.replace(outcome, digest=digest))
        except Exception as problem:
            logger.warning("failed to store the outcome of a call to %s: %s", method.path, problem)


def _encoded(changes: list[ResponseChange]) -> bytes:
    return msgspec.msgpack.encode(changes) if changes else b""


class _Run:
    """A running handler task, shared by all requests that have the same idempotency key."""

    __slots__ = ("call", "digest", "is_shared", "is_storing", "reserved", "response", "task", "waiting")

    def __init__(self, run: Any, call: Call, digest: bytes) -> None:
        loop = asyncio.get_running_loop()
        self.call, self.reserved, self.is_shared = call, loop.create_future(), False
        self.response: list[ResponseChange] = []
        self.digest, self.is_storing = digest, False
        self.task: asyncio.Task[Any] = loop.create_task(
            run((call, self.reserved, self.response)), name=call.method.path
        )
        self.task.add_done_callback(_retrieve_exception)
        self.waiting: list[Call] = []

    async def wait(self, call: Call) -> None:
        """Wait for the handler to finish. If all waiting calls are cancelled, the handler is cancelled too."""
        self.waiting.append(call)
        self.is_shared |= call is not self.call
        try:
            await asyncio.wait((self.task,))
        except asyncio.CancelledError:
            await self._outlive_connection(call)
            self.waiting.pop([*map(id, self.waiting)].index(id(call)))
            await self._abandon(call)
            raise

    async def _abandon(self, call: Call) -> None:
        """Cancel the handler if no caller is left, unless it runs exit code, and wait until it ends."""
        owner = context_of(self.call)
        if call is self.call and owner is not None and not self.task.done():
            owner.pending_work().is_held = True
        # The first call owns the remote objects that the handler uses and returns.
        if self.task.done() or (
            self.waiting and not (call is self.call and codec_of(call.method).has_references)
        ):
            return
        is_stopped = owner is not None and getattr(owner.locate()[1], "stopped", False)
        is_shielded = self.is_storing or getattr(owner, "shielded", False)
        if is_stopped or not (self.waiting or self.task.cancelling() or is_shielded):
            self.task.cancel()
        try:
            await asyncio.wait((self.task,))
        except asyncio.CancelledError:  # the grace period has ended
            self.task.cancel()
            raise

    async def _outlive_connection(self, call: Call) -> None:
        """Let the handler continue after the client disconnects, so that a retry can receive its result.

        Waiting ends when the handler finishes, the deadline expires, or this task is cancelled.
        """
        task, loop = asyncio.current_task(), asyncio.get_running_loop()
        if not (call.server_context is not None and call.server_context.orphaned) or (
            task is not None and task.cancelling() > 1
        ):
            return
        try:
            left_s = None if call.deadline == math.inf else max(0.0, call.remaining_s(loop))
            await asyncio.wait((self.task,), timeout=left_s)
        except asyncio.CancelledError:
            return  # `wait()` cancels the handler and re-raises the first cancellation


def _encode_before_exit(early: list[Any], result: Any) -> None:
    call, encoded, _ = early
    if call and encoded is not result and getattr(context_of(call), "prepared_reply", None) is not INSPECTED:
        with suppress(Exception):  # the cache tries again, and stores the error
            early[1:] = result, encode_copy(call.method.result, result)


def _encode_replies(first: Call, run: _Run | None, result: Any) -> bool:
    """Encode a result for each waiting call, before other handlers run. Return False if none can receive it."""
    context = context_of(first)
    if context is None:
        return True
    is_encoded_later = context.prepared_reply is INSPECTED or node_of(first.method.result).holds(Reference)
    if context.after_reply is None and (is_encoded_later or type(result) in SCALARS):
        return True
    is_valid = False
    for call in (run and run.waiting) or [first]:
        with suppress(Exception):  # the reply reports it
            encode_early(call, result)
            is_valid = True
    return is_valid


def _retrieve_exception(task: asyncio.Task[Any]) -> None:
    """Mark the task's exception as retrieved, so that asyncio does not log it if no caller is waiting."""
    if not task.cancelled():
        task.exception()


Dedupe = IdempotencyCache  # alias for backwards compatibility
