"""Retry: a failed call is made again where that is safe, and where the retry budget allows it.

A call is safe to repeat if it surely never ran, if its method is declared idempotent, or if it has a key by which its
server recognizes it (`IdempotencyKeys`, `IdempotencyCache`). Waits grow with full jitter (Brooker, "Exponential Backoff
And Jitter", 2015). Whether there is another attempt is decided in `attempts`.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import random
from collections.abc import Awaitable, Iterator, Mapping
from contextvars import ContextVar
from typing import Any

from rpcfw._core.call import Call, Handler, Recover, retryable
from rpcfw._core.interface import CallKind
from rpcfw._core.items import Items
from rpcfw._core.runtime.rng import new_rng
from rpcfw._core.speedups.choice import calls
from rpcfw.errors import RpcError
from rpcfw.limiter.budget import RetryBudget
from rpcfw.middleware.attempts import Attempts, RetryRules
from rpcfw.middleware.repeated_streams import RepeatedReply, with_source

_UNARY = CallKind.UNARY
_GIVES_KEYS = "gives_keys"
"""An attribute of the handlers that `IdempotencyKeys` makes."""
_DEPOSITED_TOGETHER = 32
"""Calls that are reported to the budget together: to read the clock for each costs more than all else here."""
_stacked: ContextVar[list[Retry] | None] = ContextVar("rpcfw_stacked", default=None)


@contextlib.contextmanager
def retries_in_stack() -> Iterator[list[Retry]]:
    """Collects each `Retry` that wraps a handler within the block, also inside a middleware that is made of others."""
    found: list[Retry] = []
    token = _stacked.set(found)
    try:
        yield found
    finally:
        _stacked.reset(token)


class Retry:
    """Middleware that makes failed calls again, if possible at another node.

    A call with a stream from the caller is repeated until something has begun to read that stream; a call that streams
    its reply, until the first item has been delivered.

    An error may say in its details, as `retry_after_s`, how long the same would fail again. The next attempt waits at
    least that long; if that is more than `max_wait_s`, or than the deadline leaves, the call fails at once. Calls that
    this process itself refuses, for their size or number, are repeated only after such a time.

    When the outcome of a call with a key (see `IdempotencyKeys`) is unknown, only the server that was given it can
    tell. So the call is repeated there alone, and until its deadline if it has one, whatever the number of attempts.

    When a server sends a call on to another node with `Redirect`, and this client knows that node, the call is made
    there. This happens up to five times, and counts neither as an attempt nor in the budget, since nothing has run.

    Args:
        attempts: at each call, the first one included; at least 1, which repeats nothing.
        per_method: the same for single methods or services, as ``{"shop.Orders.get": 5, "shop.Bills": 1}``.
        budget: bounds the share of calls that are repeated; by default a `RetryBudget()` of its own.
        first_wait_s: upper bound of the wait before the first repetition, which usually follows at once; doubles with
            each further one.
        max_wait_s: upper bound of any wait.
        rng: source of the jitter.
    """

    def __init__(
        self,
        attempts: int = 3,
        *,
        per_method: Mapping[str, int] | None = None,
        budget: RetryBudget | None = None,
        first_wait_s: float = 0.05,
        max_wait_s: float = 1.0,
        rng: random.Random | None = None,
    ) -> None:
        for name, number in {"attempts": attempts, **(per_method or {})}.items():
            if number < 1:
                raise ValueError(f"{name}={number} must be at least 1: the call itself")
        self.budget = budget or RetryBudget()
        named = {name.replace("/", "."): number for name, number in (per_method or {}).items()}
        self._rules = RetryRules(attempts, named, self.budget, first_wait_s, max_wait_s, rng or new_rng())

    def __call__(self, handler: Handler) -> Handler:
        """Wrap a handler. Raises ValueError when each attempt at a call would get another key."""
        if hasattr(inspect.unwrap(handler, stop=lambda inner: hasattr(inner, _GIVES_KEYS)), _GIVES_KEYS):
            raise ValueError(
                "IdempotencyKeys must stand before Retry, middleware=[IdempotencyKeys(), Retry()]: behind it, each "
                "attempt of a call would get a key of its own, and run again"
            )
        stacked = _stacked.get()
        if stacked is not None:
            stacked.append(self)

        attempt = retryable(handler).attempt
        budget = self.budget

        def recover(call: Call, began: float, error: RpcError) -> Awaitable[Any]:
            return self._repeat(handler, Attempts(self._rules, call, began, None), error)

        def retry(call: Call, recover: Recover = recover) -> Awaitable[Any]:
            if call.method.kind is not _UNARY:
                return self._call_with_streams(handler, call)
            budget.untold += 1
            if budget.untold >= _DEPOSITED_TOGETHER:
                budget.deposit(asyncio.get_running_loop().time(), 0)
            return attempt(call, recover)

        if calls is None or not isinstance(budget, RetryBudget):
            return retry
        quick: Handler = calls.Retrying(attempt, recover, retry, budget, _DEPOSITED_TOGETHER)
        return quick

    async def _repeat(self, handler: Handler, attempts: Attempts, failure: RpcError) -> Any:
        """Make a call that has failed again, until it succeeds or there is to be no other attempt."""
        try:
            while True:
                wait_s = attempts.wait_s(failure)
                if wait_s is None:
                    raise failure
                await asyncio.sleep(wait_s)
                try:
                    return await handler(attempts.next_call())
                except RpcError as error:
                    failure = error
        finally:
            del failure  # whose traceback has this frame: a reference cycle

    async def _call_with_streams(self, handler: Handler, call: Call) -> Any:
        kind, source, began = call.method.kind, None, asyncio.get_running_loop().time()
        self.budget.deposit(began)
        if kind.streams_in:
            call, source = with_source(call)
        attempts = Attempts(self._rules, call, began, source)
        while True:
            try:
                result = await handler(call)
                break
            except RpcError as error:
                wait_s = attempts.wait_s(error)
                if wait_s is None:
                    raise
            await asyncio.sleep(wait_s)
            call = attempts.next_call()
        return Items(RepeatedReply(handler, call, result, attempts)) if kind.streams_out else result
