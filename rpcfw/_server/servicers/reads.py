"""Decides what a task sees if it still reads a servicer's requests after the call was cancelled.

grpcio ends the stream, so an upload that broke off looks complete. In rpcfw the read fails, with one exception for this
common cleanup of a bidirectional method, whose last line would otherwise be skipped:

    finally:
        reader.cancel()
        await reader
        sessions.remove(peer)
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

from rpcfw.errors import Code, RpcError


class RequestReads:
    """The reads from the request stream of one call.

    Args:
        requests: The stream.
        may_end_early: Whether the stream may end for a cleanup. With a single response, its end completes an upload.
    """

    def __init__(self, requests: AsyncIterator[Any], *, may_end_early: bool) -> None:
        self.requests = requests
        self._may_end_early = may_end_early
        self._timeouts: set[asyncio.Timeout] = set()  # one for each read in progress
        self._deadline: float | None = None
        self._cancelled_handler: asyncio.Task[Any] | None = None
        # The tasks that are cancelled together with the handler, or have already seen the end of the stream.
        self._excluded: set[object] = set()

    async def next(self, default: object) -> Any:
        """Return the next request, or `default` after the last one."""
        timeout = asyncio.timeout_at(self._deadline)
        try:
            async with timeout:
                self._timeouts.add(timeout)
                return await anext(self.requests, default)
        except asyncio.CancelledError:
            if not self._end_for_cleanup():
                raise
            # Only postpone the cancellation. It has no effect if the task returns without waiting again.
            reader = asyncio.current_task()
            assert reader is not None
            reader.get_loop().call_soon(reader.cancel)
        except TimeoutError:
            if not timeout.expired():
                raise
            if not self._end_for_cleanup():
                raise RpcError(Code.CANCELLED, "the call ended before its request stream") from None
        finally:
            self._timeouts.discard(timeout)
        return default

    def stop(self, handler: asyncio.Task[Any], delay_s: float) -> None:
        """Stop all reads after a delay, because the handler is about to be cancelled and may wait for their tasks."""
        self._cancelled_handler = handler
        self._excluded.add(_awaited_by(handler))
        self._deadline = handler.get_loop().time() + delay_s
        for timeout in self._timeouts:
            timeout.reschedule(self._deadline)

    def _end_for_cleanup(self) -> bool:
        """Return whether the stream ends for the current task, because the handler's cleanup awaits it directly."""
        if not self._may_end_early or self._cancelled_handler is None:
            return False
        reader = asyncio.current_task()
        if reader in self._excluded or reader is not _awaited_by(self._cancelled_handler):
            return False
        self._excluded.add(reader)
        return True


def _awaited_by(task: asyncio.Task[Any]) -> object:
    """Return the future or task at which a task is suspended. asyncio has no public way to get it."""
    return getattr(task, "_fut_waiter", None)
