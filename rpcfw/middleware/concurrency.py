"""A fixed concurrency limit with an optional queue."""

import asyncio
import contextlib
import math
from typing import Any

from rpcfw._core.call import Call, Handler
from rpcfw._core.checks.arguments import check_number
from rpcfw._core.failures.public import with_advice
from rpcfw._core.items import WatchedItems, through
from rpcfw._core.observers.waits import PoolUse, waiting
from rpcfw.errors import RpcError
from rpcfw.health import HEALTH, WATCH
from rpcfw.limiter.concurrency import Concurrency
from rpcfw.limiter.priority import Priority, priority_of
from rpcfw.limiter.refusal import refusal

_NORMAL = Priority.NORMAL
_WAITED_SHARE = 0.5
"""Fraction of a call's remaining time that it may spend in the queue. The rest is left for processing or a retry."""


class ConcurrencyLimit:
    """Middleware that limits the total number of concurrent calls on a server or client.

    Calls over the limit wait in the queue, if you configure one. Queued calls are served by priority and then in
    arrival order. A call waits for at most `max_wait_s` or half of its remaining time, whichever is shorter. If the
    expected wait is longer, the call is rejected immediately. Rejected calls fail with `RESOURCE_EXHAUSTED` and
    `executed=False`.

    Sheddable calls may use at most 80% of the slots. Once a critical call has been seen, 10% of the slots are reserved
    for critical calls. A streaming reply holds its slot until the stream ends, unless it is a health watch.

    Args:
        max_running: The maximum number of concurrent calls. Must be at least 1.
        queue: The maximum number of waiting calls. Defaults to 0, since queueing rarely helps an overloaded server.
        max_wait_s: The maximum time in the queue, in seconds.

    Example:
        ```python
        rpcfw.serve(Shop(), middleware=[ConcurrencyLimit(100, queue=50)])
        ```
    """

    _is_built_in = True  # marks rpcfw's own middleware; see `_core.checks.built_in`

    def __init__(self, max_running: int, *, queue: int = 0, max_wait_s: float = 1.0) -> None:
        check_number(max_running, "max_running")
        check_number(queue, "queue")
        check_number(max_wait_s, "max_wait_s")
        if max_running < 1:
            raise ValueError(f"max_running must be at least 1, got {max_running!r}")
        if not max_wait_s > 0:
            raise ValueError(f"max_wait_s must be a positive number, got {max_wait_s!r}")
        self._slots = Concurrency(max_running, queue)
        self._max_wait_s = max_wait_s

    @property
    def running(self) -> int:
        """The number of calls in progress."""
        return self._slots.running

    @property
    def waiting(self) -> int:
        """The number of calls in the queue."""
        return self._slots.waiting

    @property
    def _use(self) -> PoolUse:
        return PoolUse(self._slots.limit, self.running, self.waiting)

    def __call__(self, handler: Handler) -> Handler:
        """Wrap a handler. All handlers wrapped by this instance share one limit."""
        slots, release = self._slots, self._release

        async def limited(call: Call) -> Any:
            priority = priority_of(call) if call.metadata_bytes else _NORMAL
            if not slots.enter(priority):
                if call.method.service == HEALTH:  # a busy server must still pass its health checks
                    return await handler(call)
                await self._wait(call, priority)
            try:
                result = await handler(call)
            except BaseException:
                release()
                raise
            if call.method.kind.streams_out and call.method.path != WATCH:
                return through(result, lambda items: WatchedItems(items, lambda _: release()))
            release()
            return result

        return limited

    def _release(self) -> None:
        now = math.nan  # `leave` only needs the time while calls are queued, to estimate their wait
        if self._slots.is_awaited:
            with contextlib.suppress(RuntimeError):  # an abandoned stream may outlive its event loop
                now = asyncio.get_running_loop().time()
        self._slots.leave(now)

    async def _wait(self, call: Call, priority: Priority) -> None:
        """Wait until the concurrency limit allows the call to run. Raise `RpcError` if the call is rejected."""
        slots, loop = self._slots, asyncio.get_running_loop()
        now = loop.time()
        longest_s = min(self._max_wait_s, (call.deadline - now) * _WAITED_SHARE)
        expected_s = slots.expected_wait_s(priority) if slots.queue else 0.0
        if slots.queue == 0 or longest_s <= 0 or expected_s > longest_s:
            raise self._refusal(call, priority, expected_s)
        turn: asyncio.Future[None] = loop.create_future()

        def wake() -> None:
            if not turn.done():
                turn.set_result(None)

        ticket = slots.wait(priority, wake)
        if ticket is None:
            raise self._refusal(call, priority, expected_s)
        timer = loop.call_at(now + longest_s, wake)
        try:
            with waiting(call, "limiter"):
                await turn
        except BaseException:
            slots.give_up(ticket, loop.time())
            raise
        finally:
            timer.cancel()
        if ticket.granted is None:
            slots.give_up(ticket, loop.time())
            raise self._refusal(
                call, priority, expected_s, f"the call timed out after {longest_s:.3g} s in the queue"
            )
        if not ticket.granted:
            raise self._refusal(
                call, priority, expected_s, "the call was evicted from the queue by a higher-priority call"
            )

    def _refusal(self, call: Call, priority: Priority, expected_s: float, why: str = "") -> RpcError:
        slots = self._slots
        share = f"{slots.running:,} of {slots.limit:,} slots are in use"
        if slots.ceiling(priority) < slots.limit:
            share += f" ({priority.name.lower()} calls may use {slots.ceiling(priority):,})"
        queue = f", {slots.waiting:,} of {slots.queue:,} calls are queued" if slots.queue else ""
        late = f", the expected wait is {expected_s:.3g} s" if expected_s else ""
        end = "; retry later or on another server"
        error = refusal(call, f"{share}{queue}{late}{f'; {why}' if why else ''}{end}")
        return with_advice(error, "increase max_running", separator=", or ")
