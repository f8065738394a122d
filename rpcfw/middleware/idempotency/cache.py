"""Server-side deduplication: a retry with a known idempotency key receives the stored outcome.

On the client, `IdempotencyKeys` adds the keys and `Retry` resends the call. A retry carries the ID of the store that
may hold its outcome. If the server has a different store or has evicted the entry, it rejects the retry to avoid
running the call twice.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from typing import Any

import msgspec

from rpcfw._core.call import Call, Handler
from rpcfw._core.codec import encode_copy, plan_of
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
"""Maximum relative clock drift between two hosts."""


class IdempotencyCache:
    """Server middleware that runs a call at most once per idempotency key.

    The result or error is stored and returned for any retry with the same key. Reply metadata is not stored. If a retry
    arrives while the first attempt is still running, the retry waits for its outcome. If the connection is lost, the
    handler keeps running until the call's deadline so that the client can retry. The handler is cancelled once no
    caller is waiting. Streaming calls and calls without a key are not affected.

    Keys are scoped to the method and, with authentication, to the user. Reusing a key with different arguments fails
    with `INVALID_ARGUMENT`. Arguments must therefore decode deterministically, so avoid random default values.

    Place this middleware last, so that rejections by other middleware are not stored as outcomes.

    Args:
        keep_s: How long to keep an outcome, in seconds. Must be at least 30.
        max_entries: The maximum number of stored outcomes. To cover lost connections, allow for all calls that arrive
            within your longest timeout plus 30 seconds.
        max_bytes: The maximum total size of the stored results.
        store: A store to use instead of the in-memory one. If set, the other arguments are ignored. If your handlers
            raise `Redirect`, the store should also implement `async def forget(key, method)` to release the keys of
            redirected calls.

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
    ) -> None:
        if store is None:
            store = MemoryIdempotencyStore(keep_s, max_entries=max_entries, max_bytes=max_bytes)
        self._store = store
        self._running: dict[bytes, _Run] = {}

    @property
    def memory(self) -> str:
        """The ID of the `IdempotencyStore`, which the server sends to clients during the handshake."""
        return self._store.memory

    def __call__(self, handler: Handler) -> Handler:
        """Wrap a handler so that calls with an idempotency key run at most once."""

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
                raise unknown_outcome(call.method, "the handler was cancelled while running")
            if joined and run.task.exception() is not None:
                raise copy_of(run.task.exception())  # each caller needs its own traceback
            return run.task.result()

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
        if memory != self._store.memory:
            raise unknown_outcome(call.method, "the server has been restarted or replaced")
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
        """Return the stored outcome if there is one. Otherwise, run the handler and store its outcome."""
        method, (key, digest) = call.method, identity
        known = await self._store.begin(key, method, since)
        if known is not None:
            if known.digest not in (b"", digest):
                raise reused_key(call)
            if known.error is not None:
                raise copy_of(known.error)
            return plan_of(method.result, stored=True).decode_stored(known.result)
        try:
            result = await handler(call)
        except asyncio.CancelledError:
            await self._keep(identity, method, unknown(method, "the handler was cancelled while running"))
            raise
        except Exception as error:
            is_redirect = isinstance(error, Redirect) and error.origin is Origin.LOCAL
            forget = getattr(self._store, "forget", None) if is_redirect else None
            if (
                isinstance(error, RpcError)
                and not is_redirect
                and getattr(call.server_context, "begun", False)
            ):
                # The handler ran, even if one of its downstream calls was rejected. Retries must see this too.
                error.executed = True
            if forget is not None:  # the call did not run and may be redirected back here later
                await forget(key, method)
            else:
                await self._keep(identity, method, Outcome(error=error_to_keep(method, error)))
            raise
        try:
            outcome = Outcome(encode_copy(method.result, result))
        except Exception as problem:  # the server reports this error to the first caller itself
            message = f"{method.path}: failed to serialize the result: {problem}"
            outcome = Outcome(error=RpcError(Code.INTERNAL, message, executed=True))
        await self._keep(identity, method, outcome)
        context: Any = call.server_context
        if (work := getattr(context, "after_reply", None)) and (context.cancelled or context.ended):
            work.start()  # the first request fails, but its retry receives this result
        return result

    async def _keep(self, identity: tuple[bytes, bytes], method: MethodSpec, outcome: Outcome) -> None:
        key, digest = identity
        try:
            await self._store.finish(key, method, msgspec.structs.replace(outcome, digest=digest))
        except Exception as problem:
            logger.warning("failed to store the outcome of a call to %s: %s", method.path, problem)


class _Run:
    """A running handler task, shared by all requests that have the same idempotency key."""

    __slots__ = ("_waiting", "digest", "task")

    def __init__(self, run: Any, path: str, digest: bytes) -> None:
        self.digest = digest
        self.task: asyncio.Task[Any] = asyncio.get_running_loop().create_task(run, name=path)
        self.task.add_done_callback(_retrieve_exception)
        self._waiting = 0

    async def wait(self, call: Call) -> None:
        """Wait for the handler to finish. If all waiting calls are cancelled, the handler is cancelled too."""
        self._waiting += 1
        try:
            await asyncio.wait((self.task,))
        except asyncio.CancelledError:
            await self._outlive_connection(call)
            if self._waiting == 1 and not self.task.done():
                self.task.cancel()
                await asyncio.wait((self.task,))  # the call stays in progress until the handler exits
            raise
        finally:
            self._waiting -= 1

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


def _retrieve_exception(task: asyncio.Task[Any]) -> None:
    """Mark the task's exception as retrieved, so that asyncio does not log it if no caller is waiting."""
    if not task.cancelled():
        task.exception()


Dedupe = IdempotencyCache  # alias for backwards compatibility
