"""Runs concurrent attempts of one call. Used by `Hedge` and `Forking`."""

import asyncio
import contextvars
from collections.abc import Callable
from typing import Any

import msgspec

from rpcfw._core.call import Call, Handler
from rpcfw._core.call_route import CallRoute
from rpcfw.errors import RpcError

Task = asyncio.Task[Any]
Metadata = dict[str, str | bytes]


class Race:
    """Runs several attempts of one call concurrently, and uses the first result or non-retryable error.

    The first attempt runs in the caller's task, and each additional attempt runs in its own task. If an additional
    attempt wins, the caller's task is cancelled and then uncancelled, as `asyncio.timeout` does.

    Args:
        handler: The handler that makes each attempt.
        call: The call. All attempts share its route, so that they go to different nodes.
        is_final: A function that returns whether an error is final. A final error ends the race, as a result does.
        live_tasks: A set that keeps references to the tasks until they finish.

    Attributes:
        running: The additional attempts, mapped to their reply metadata.
        winner: The additional attempt that won the race, if any.
    """

    __slots__ = (
        "_caller",
        "_context",
        "_earlier_cancellations",
        "_fallback",
        "_has_cancelled_caller",
        "_is_final",
        "_live_tasks",
        "_waiter",
        "_winner_metadata",
        "call",
        "handler",
        "running",
        "winner",
    )

    def __init__(
        self, handler: Handler, call: Call, is_final: Callable[[BaseException], bool], live_tasks: set[Task]
    ) -> None:
        caller = asyncio.current_task()
        assert caller is not None
        self.handler = handler
        self.call = call
        self.running: dict[Task, Metadata | None] = {}
        self.winner: Task | None = None
        self._is_final = is_final
        self._live_tasks = live_tasks
        self._caller = caller
        # `Hedge` starts additional attempts from one timer that all of its calls share. The timer's callback does not
        # have this caller's context variables, so save them for `add_attempt`.
        self._context = contextvars.copy_context()
        self._earlier_cancellations = caller.cancelling()
        # The outcome if no attempt wins: the first additional attempt that raised a declared error which
        # `is_final` does not consider final.
        self._fallback: Task | None = None
        self._waiter: asyncio.Future[None] | None = None
        self._has_cancelled_caller = False
        self._winner_metadata: Metadata | None = None

    def add_attempt(self) -> None:
        """Send the call again in a new task, while the earlier attempts keep running."""
        call, metadata = self.call, None
        if call.reply_metadata is not None:  # only the winner's reply metadata reaches the caller
            metadata = Metadata()
            call = msgspec.structs.replace(call, reply_metadata=metadata)
        task = self._context.run(asyncio.get_running_loop().create_task, _attempt(self.handler, call))
        self.running[task] = metadata
        self._live_tasks.add(task)
        task.add_done_callback(self._on_attempt_done)
        task.add_done_callback(self._live_tasks.discard)

    async def run(self) -> Any:
        """Send the first attempt, then return the result (or raise the error) of the attempt that wins the race."""
        try:
            result = await self.handler(self.call)
        except BaseException as error:
            is_final = isinstance(error, Exception) and self._is_final(error)
            if self._has_cancelled_caller:
                # Another attempt has won and cancelled this task. Undo that, but keep any other cancellation.
                is_cancelled_by_others = self._caller.uncancel() > self._earlier_cancellations
                is_fatal = not isinstance(error, asyncio.CancelledError | Exception)  # KeyboardInterrupt etc.
                if is_cancelled_by_others or is_final or is_fatal:
                    raise
            elif is_final or not isinstance(error, Exception):
                raise  # a final error or a cancellation ends the race
            else:
                await self._wait_for_others(error)
                if self.winner is None:
                    raise
        else:
            if self._has_cancelled_caller:  # the handler has ignored the cancellation
                self._caller.uncancel()
            return result
        assert self.winner is not None
        if self._winner_metadata is not None and self.call.reply_metadata is not None:
            self.call.reply_metadata.update(self._winner_metadata)
        return self.winner.result()

    def close(self) -> None:
        """Cancel all attempts that are still running."""
        running = list(self.running)
        self.running.clear()
        for task in running:
            task.cancel()
        self.winner = self._fallback = None  # break the reference cycle through the errors' tracebacks

    def failed(self, error: RpcError, *, is_first: bool) -> None:
        """Handle a failed attempt while others may still succeed. `Hedge` overrides this to reschedule the next one."""

    async def _wait_for_others(self, error: Exception) -> None:
        """Wait until another attempt wins or all have failed. `error` is the first attempt's error."""
        if not self.running and self._fallback is None:
            return
        if isinstance(error, RpcError):
            self.failed(error, is_first=True)
        if self.running:
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        # If no attempt has won, prefer an error that the method declares to the first attempt's `RpcError`.
        if self.winner is None and isinstance(error, RpcError):
            self.winner = self._fallback

    def _on_attempt_done(self, task: Task) -> None:
        """Handle the completion of an additional attempt."""
        error = None if task.cancelled() else task.exception()
        if task not in self.running or self.winner is not None:
            return  # the race is over
        metadata = self.running.pop(task)
        if not task.cancelled() and (error is None or self._is_final(error)):
            self.winner, self._winner_metadata = task, metadata
            # Without `_waiter`, the caller's task is still in the first attempt, which only a cancellation can end.
            if self._waiter is None:
                self._has_cancelled_caller = True
                self._caller.cancel()
        elif isinstance(error, RpcError):
            self.failed(error, is_first=False)
        elif error is not None:
            self._fallback = self._fallback or task
        decided = self.winner is not None or not self.running
        if decided and self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


def with_route(call: Call) -> Call | None:
    """Add a `CallRoute` to the call if it has none, so that concurrent attempts are sent to different nodes.

    Returns `None` if the call is a broadcast or is pinned to a node.
    """
    if call.route is None:
        return msgspec.structs.replace(call, route=CallRoute())
    return None if call.route.every or call.route.pinned is not None else call


async def _attempt(handler: Handler, call: Call) -> Any:
    """Run a handler in a coroutine, which `create_task` requires. A handler may return any awaitable."""
    return await handler(call)
