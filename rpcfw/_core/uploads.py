"""Lets a sync method read its client stream from a thread, and wakes that thread when the call ends."""

import asyncio
from collections import deque
from collections.abc import AsyncIterable, Callable, Coroutine
from concurrent.futures import Future
from typing import Any, Self

from rpcfw._core.call import Call
from rpcfw._core.items import END, Items, aclosing
from rpcfw.errors import Code, RpcError


class LoopBridge:
    """Runs coroutines on a call's event loop for other threads. `new_error` creates the error of an ended call."""

    def __init__(self, new_error: Callable[[str], Exception]) -> None:
        self._new_error = new_error
        self._loop = asyncio.get_running_loop()
        self._waiting: set[Future[Any]] = set()
        self._is_closed = False

    def wait(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine on the event loop, and return its result."""
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        self._waiting.add(future)
        try:
            if self._is_closed:
                future.cancel()
            return future.result()
        except Exception:
            if future.cancelled():
                raise self._new_error("the call has ended") from None
            raise
        finally:
            self._waiting.discard(future)

    @property
    def is_on_loop(self) -> bool:
        """Whether the calling coroutine runs on the call's own event loop."""
        return asyncio.get_running_loop() is self._loop

    async def wait_on_other_loop(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Do the work of `wait` for a coroutine on another event loop, such as that of a blocking client."""
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        self._waiting.add(future)
        try:
            if self._is_closed:
                future.cancel()
            return await asyncio.wrap_future(future)
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            raise self._new_error("the call has ended") from None
        finally:
            self._waiting.discard(future)

    def check_open(self) -> None:
        """Raise an error if the call has ended."""
        if self._is_closed:
            raise self._new_error("the call has ended")

    def close(self) -> None:
        """Wake the waiting threads, and fail all later waits."""
        self._is_closed = True
        for future in [*self._waiting]:
            future.cancel()


class _Upload:
    """The stream argument of a method that runs in a thread.

    It is also an async iterator, because the method may pass it to a coroutine that it returns, or to a stub.
    """

    def __init__(self, items: AsyncIterable[Any], bridge: LoopBridge) -> None:
        self._items, self._bridge = aiter(items), bridge
        # A thread reads the rest of a received batch without the event loop.
        self._ready = self._items.unread if isinstance(self._items, Items) else deque()
        self._is_simulated = getattr(asyncio.get_running_loop(), "is_simulated", False)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        if self._is_simulated:  # the wait would deadlock
            raise RuntimeError("a simulation has no threads, so use `async def` to read a stream in it")
        self._bridge.check_open()
        if (item := self._take_ready()) is END:
            item = self._bridge.wait(self._read())
        if item is END:
            raise StopIteration
        return item

    def _take_ready(self) -> Any:
        """Return an item of the received batch, or `END` if there is none."""
        try:
            return self._ready.popleft()
        except IndexError:  # a check before `popleft` would not work if several threads read the stream
            return END

    async def _read(self) -> Any:
        if (item := self._take_ready()) is END:
            item = await anext(self._items, END)
        return item

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        if self._bridge.is_on_loop:
            item = await self._read()
        else:
            self._bridge.check_open()
            if (item := self._take_ready()) is END:
                item = await self._bridge.wait_on_other_loop(self._read())
        if item is END:
            raise StopAsyncIteration
        return item

    async def aclose(self) -> None:
        """Close the stream. Another event loop leaves that to the end of the call."""
        if self._bridge.is_on_loop:
            async with aclosing(self._items):
                pass


def thread_arguments(call: Call) -> tuple[list[Any], Callable[[], None] | None]:
    """Return a call's arguments for a thread, and the function that interrupts the thread's reads, if any."""
    arguments = [*call.arguments]
    for index, parameter in enumerate(call.method.parameters):
        if parameter.is_stream:
            bridge = LoopBridge(lambda message: RpcError(Code.CANCELLED, message))
            arguments[index] = _Upload(arguments[index], bridge)
            return arguments, bridge.close
    return arguments, None
