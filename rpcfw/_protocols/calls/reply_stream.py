"""The async iterator that a stub returns for a streaming method.

The call starts when the first item is requested, and ends when the iterator is closed.
"""

# A reader that is cancelled while waiting for an item may read again. Streams returned by middleware do not always
# support this, so a separate task makes the call and fetches the first items for the reader.

import asyncio
import contextvars
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Self

from rpcfw._core.items import Batch, Items, StreamStart, batches_of, is_cancel_safe, stream_start
from rpcfw._core.runtime.notifier import Notifier
from rpcfw._core.runtime.running_loop import running_loop
from rpcfw.errors import Code, RpcError


class CloseAware:
    """A client that reports when it is closed, so that a subscription stops waiting to resume."""

    async def _closes_before(self, time: float) -> bool:
        """Wait until a time on the loop's clock. Return True as soon as the client is closed."""
        raise NotImplementedError


class ReplyStream(Items):
    """An async iterator over a streamed reply. Closing the stream or dropping all references to it cancels the call.

    Args:
        path: the method name, for error messages.
        call: makes the call and returns a closable async iterator of items.
    """

    __slots__ = ("_reply",)

    def __init__(self, path: str, call: Callable[[], Awaitable[Any]]) -> None:
        self._reply = Reply(path, call, StreamStart())
        super().__init__(self._reply)

    async def wait_started(self) -> None:
        """Start the call, and wait until the stream has started on the server."""
        try:
            await self._reply.wait_started()
        except asyncio.CancelledError:
            self._interrupted()
            raise

    def _interrupted(self) -> None:
        """Handle a cancelled read. The base class `Items` calls this hook."""
        self._reply.interrupted()

    def __del__(self) -> None:
        self._reply.release(has_ended=self._over)


class Reply:
    """The internal state of a `ReplyStream`, which reads the reply in batches.

    The state is a separate object so that tasks and tracebacks do not keep the `ReplyStream` alive.
    """

    cancel_safe = True  # a cancelled read loses no items; see `is_cancel_safe`

    def __init__(self, path: str, call: Callable[[], Awaitable[Any]], start: StreamStart) -> None:
        self._path = path
        self._call = call
        self._over = False
        self._items: Any = None
        self._batches: AsyncIterator[Batch] | None = None  # set once batches can be read directly
        self._loop: asyncio.AbstractEventLoop | None = None
        self._context: contextvars.Context | None = None
        self._task: asyncio.Task[None] | None = None
        self._closing: asyncio.Task[None] | None = None
        self._unread: Batch | BaseException | None = None  # the task's output, until a reader takes it
        self._readers = Notifier()
        self._start = start
        self._batch_requested: asyncio.Future[None] | None = None  # resolved by a reader
        self._creator = _current_task()
        self._watches_creator = self._last_read_cancelled = False

    def __aiter__(self) -> Self:
        return self

    def __anext__(self) -> Awaitable[Batch]:
        self._last_read_cancelled = False
        if self._batches is None or self._unread is not None:
            return self._read_through_task()
        return self._batches.__anext__()

    async def wait_started(self) -> None:
        """Wait for the start of the stream. Its outcome, even an error, remains available to readers."""
        self._last_read_cancelled = False
        start = self._start
        if start.waiter is None:
            start.waiter = asyncio.get_running_loop().create_future()
            if start.is_set:
                start.wake(None)
            elif self._over:
                start.wake(self._unread if isinstance(self._unread, BaseException) else self._closed_error())
            elif self._task is None:
                self.begin()
        if (error := await asyncio.shield(start.waiter)) is not None:
            raise error

    async def aclose(self) -> None:
        """Cancel the call if it has started, and wake any reader that is waiting for an item."""
        self._over = True
        if self._task is not None and not self._task.done():
            self._task.cancel()
            await asyncio.wait([self._task])
            self._task = None  # its exception references the cancelled frames
        self._unread = None
        self._readers.notify()
        if self._start.waiter is not None:
            self._start.wake(self._closed_error())
        await self._close_items()

    async def _close_items(self) -> None:
        items, self._items = self._items, None
        if items is not None:
            await items.aclose()

    # Cleanup of abandoned streams

    def interrupted(self) -> None:
        """Handle the cancellation of a task that was waiting for the next item."""
        # The stream remains readable, as after a timeout of `asyncio.wait_for`. But if the task that created the stream
        # ends as cancelled before the next read, close the call. That task's traceback could keep the stream alive.
        self._last_read_cancelled = True
        creator = self._creator()
        if creator is not None and not self._watches_creator:
            self._watches_creator = True
            creator.add_done_callback(self._creator_ended)

    def _creator_ended(self, creator: asyncio.Task[Any]) -> None:
        self._watches_creator = False
        if creator.cancelled() and self._last_read_cancelled:
            self._close_abandoned()

    def release(self, *, has_ended: bool) -> None:
        """Release the call after its `ReplyStream` was garbage collected. This may be called from any thread."""
        loop = self._loop
        self._over |= has_ended
        if loop is None or loop.is_closed():
            return
        if running_loop() is loop:
            self._close_abandoned()
        else:
            loop.call_soon_threadsafe(self._close_abandoned, context=self._context)

    def _close_abandoned(self) -> None:
        """Close an abandoned stream in the background, unless it has already ended."""
        creator = self._creator()
        if creator is not None and self._watches_creator:
            creator.remove_done_callback(self._creator_ended)
        if self._over:
            self._unread = None  # an unretrieved error whose traceback references this object
        elif self._loop is not None:
            self._closing = self._loop.create_task(self.aclose(), context=self._context)

    # Reading through the task

    async def _read_through_task(self) -> Batch:
        """Ask the task for the next batch, starting the task if necessary, and return the batch or raise its error."""
        has_waited = False
        while self._unread is None:
            if self._batches is not None:  # another reader took the first batch
                return await self._batches.__anext__()
            if self._over:
                # A reader that was already waiting must not mistake `aclose` for the normal end of the stream.
                raise self._closed_error() if has_waited else StopAsyncIteration
            if self._task is None:
                self.begin()
            if self._batch_requested is not None and not self._batch_requested.done():
                self._batch_requested.set_result(None)
            has_waited = True
            await self._readers.next_change()
        output, self._unread = self._unread, None
        try:
            if isinstance(output, BaseException):
                raise output
            return output
        finally:
            del output  # its traceback references this frame, which would form a cycle

    def begin(self) -> None:
        """Start the call in a copy of the current context."""
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()
        self._task = self._loop.create_task(self._relay(), name=f"rpcfw {self._path}")

    async def _relay(self) -> None:
        """Start the streaming call, and fetch a batch of reply items each time the consumer asks for more."""
        outcome: BaseException = self._closed_error()
        stream_start.set(self._start)
        try:
            self._items = await self._call()
            batches = batches_of(self._items)
            async for batch in batches:
                # Once the stream survives a cancelled read, readers use it directly and this task ends.
                if is_cancel_safe(batches):
                    self._batches = batches
                self._deliver(batch)
                if self._batches is not None:
                    return
                self._batch_requested = asyncio.get_running_loop().create_future()
                await self._batch_requested
            outcome = StopAsyncIteration()
        except Exception as error:
            outcome = error
        finally:
            if self._batches is None:
                self._over = True
                try:
                    await self._close_items()
                finally:
                    self._deliver(outcome)
            del outcome  # its traceback references this frame, which would form a cycle

    def _deliver(self, output: Batch | BaseException) -> None:
        """Pass a batch, an error or the end of the stream to the readers. Each of them also ends `wait_started`."""
        self._unread = output
        if isinstance(output, BaseException) and not isinstance(output, StopAsyncIteration):
            self._start.wake(output)
        elif not self._start.is_set:
            self._start.set()
        self._readers.notify()

    def _closed_error(self) -> RpcError:
        return RpcError(Code.CANCELLED, f"{self._path}: the stream was closed before all items were received")


def _current_task() -> Callable[[], asyncio.Task[Any] | None]:
    """Return a weak reference to the current task."""
    try:
        task = asyncio.current_task()
    except RuntimeError:  # no loop is running
        task = None
    return weakref.ref(task) if task is not None else lambda: None
