"""Lets a servicer that reads its requests in a task finish its cleanup after the call was cancelled.

grpcio ends the request stream, so the reader returns, and an upload that broke off looks complete. In rpcfw the reader
never sees that end. This common cleanup would then skip its last line, so its `await` returns None instead of raising:

    finally:
        reader.cancel()
        await reader
        sessions.remove(peer)
"""

import asyncio
import types
from collections.abc import AsyncIterator, Coroutine, Generator
from typing import Any

from rpcfw.errors import Code, RpcError


class RequestReads:
    """The reads from the request stream of one call."""

    def __init__(self, requests: AsyncIterator[Any]) -> None:
        self.requests = requests
        self._timeouts: dict[object, asyncio.Timeout] = {}  # by the task that is reading
        self._deadline: float | None = None  # set once the call is cancelled

    async def next(self, default: object) -> Any:
        """Return the next request, or `default` after the last one."""
        reader = asyncio.current_task()
        timeout = asyncio.timeout_at(self._deadline)
        try:
            async with timeout:
                self._timeouts[reader] = timeout
                return await anext(self.requests, default)
        except TimeoutError:
            if not timeout.expired():
                raise
            raise RpcError(Code.CANCELLED, "the call ended before its request stream") from None
        finally:
            self._timeouts.pop(reader, None)

    def stop_at(self, deadline: float) -> None:
        """Fail all reads at a loop time, because the handler is about to be cancelled and may wait for their tasks."""
        self._deadline = deadline
        for timeout in self._timeouts.values():
            timeout.reschedule(deadline)

    @types.coroutine
    def run(self, handler: Coroutine[Any, Any, Any]) -> Generator[Any, None, Any]:
        """Await a handler, but hide the cancellation of a reader that its cleanup has cancelled itself."""
        thrown: BaseException | None = None
        while True:
            try:
                awaited = handler.send(None) if thrown is None else handler.throw(thrown)
            except StopIteration as end:
                return end.value
            finally:
                thrown = None  # break the cycle: error -> traceback -> this frame
            is_stopped_reader = self._is_stopped_reader(awaited)
            try:
                yield awaited
            except BaseException as error:
                # An `await` takes StopIteration for the result of the task at which it is suspended.
                thrown = StopIteration() if is_stopped_reader and awaited.cancelled() else error

    def _is_stopped_reader(self, awaited: Any) -> bool:
        if self._deadline is None or awaited is None:
            return False
        return awaited in self._timeouts and awaited.cancelling() > 0
