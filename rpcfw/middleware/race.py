"""Runs concurrent attempts of one call. Used by `Hedge` and `Forking`."""

from __future__ import annotations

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
        is_answer: A function that returns whether an error is final. A final error ends the race, as a result does.
        ending: A set that keeps references to the tasks until they finish.

    Attributes:
        running: The additional attempts, mapped to their reply metadata.
        won: The additional attempt that won the race, if any.
    """

    __slots__ = (
        "_answer",
        "_caller",
        "_context",
        "_earlier_cancellations",
        "_ending",
        "_interrupted",
        "_is_answer",
        "_metadata",
        "_waiter",
        "call",
        "handler",
        "running",
        "won",
    )

    def __init__(
        self, handler: Handler, call: Call, is_answer: Callable[[BaseException], bool], ending: set[Task]
    ) -> None:
        caller = asyncio.current_task()
        assert caller is not None
        self.handler = handler
        self.call = call
        self.running: dict[Task, Metadata | None] = {}
        self.won: Task | None = None
        self._is_answer = is_answer
        self._ending = ending
        self._caller = caller
        # `Hedge` starts additional attempts from one timer that all of its calls share. The timer's callback does not
        # have this caller's context variables, so save them for `add_attempt`.
        self._context = contextvars.copy_context()
        self._earlier_cancellations = caller.cancelling()
        # A fallback in case no attempt wins: the first additional attempt that raised a declared error which
        # `is_answer` does not consider final.
        self._answer: Task | None = None
        self._waiter: asyncio.Future[None] | None = None
        self._interrupted = False
        self._metadata: Metadata | None = None  # the winner's reply metadata

    def add_attempt(self) -> None:
        """Send the call again in a new task, while the earlier attempts keep running."""
        call, metadata = self.call, None
        if call.reply_metadata is not None:  # only the winner's reply metadata reaches the caller
            metadata = Metadata()
            call = msgspec.structs.replace(call, reply_metadata=metadata)
        task = self._context.run(asyncio.get_running_loop().create_task, _attempt(self.handler, call))
        self.running[task] = metadata
        self._ending.add(task)
        task.add_done_callback(self._ended)
        task.add_done_callback(self._ending.discard)

    async def run(self) -> Any:
        """Send the first attempt, then return the result (or raise the error) of the attempt that wins the race."""
        try:
            result = await self.handler(self.call)
        except BaseException as error:
            is_answer = isinstance(error, Exception) and self._is_answer(error)
            if self._interrupted:
                # Another attempt has won and cancelled this task. Undo that, but keep any other cancellation.
                is_cancelled_by_others = self._caller.uncancel() > self._earlier_cancellations
                # Also raise this attempt's own final error, and exceptions such as `KeyboardInterrupt`.
                if (
                    is_cancelled_by_others
                    or is_answer
                    or not isinstance(error, asyncio.CancelledError | Exception)
                ):
                    raise
            # No other attempt has won yet. Raise a final error or a cancellation immediately. After any other error,
            # wait for the remaining attempts, and raise the error only if none of them wins.
            elif is_answer or not isinstance(error, Exception) or not await self._wait_for_others(error):
                raise
        else:
            if self._interrupted:  # the handler has ignored the cancellation
                self._caller.uncancel()
            return result
        assert self.won is not None
        if self._metadata is not None and self.call.reply_metadata is not None:
            self.call.reply_metadata.update(self._metadata)
        return self.won.result()

    def close(self) -> None:
        """Cancel all attempts that are still running."""
        running = list(self.running)
        self.running.clear()
        for task in running:
            task.cancel()
        self.won = self._answer = None  # break the reference cycle through the errors' tracebacks

    def failed(self, error: RpcError, *, is_first: bool) -> None:
        """Handle a failed attempt while others may still succeed. `Hedge` overrides this to reschedule the next one."""

    async def _wait_for_others(self, error: Exception) -> bool:
        """Wait for the remaining attempts after the first attempt has failed.

        Returns `True` if one of them produced a result or a non-retryable error.
        """
        if not self.running and self._answer is None:
            return False
        if isinstance(error, RpcError):
            self.failed(error, is_first=True)
        if self.running:
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        # If no attempt has won, prefer an error that the method declares to the first attempt's `RpcError`.
        if self.won is None and isinstance(error, RpcError):
            self.won = self._answer
        return self.won is not None

    def _ended(self, task: Task) -> None:
        """Handle the completion of an additional attempt."""
        error = None if task.cancelled() else task.exception()
        if task not in self.running or self.won is not None:
            return  # the race is over
        metadata = self.running.pop(task)
        if not task.cancelled() and (error is None or self._is_answer(error)):
            self.won, self._metadata = task, metadata
            # Without `_waiter`, the caller's task is still in the first attempt, which only a cancellation can end.
            if self._waiter is None:
                self._interrupted = True
                self._caller.cancel()
        elif isinstance(error, RpcError):
            self.failed(error, is_first=False)
        elif error is not None:
            self._answer = self._answer or task
        decided = self.won is not None or not self.running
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
