"""Retry support for streaming calls, which can be retried until the first item is read."""

import asyncio
from collections.abc import AsyncIterable, AsyncIterator, Awaitable
from typing import Any, Protocol, Self

import msgspec

from rpcfw._core.call import Call, Handler
from rpcfw._core.items import Batch, StreamStart, batches_of, is_cancel_safe, stream_start
from rpcfw.errors import RpcError


class MoreAttempts(Protocol):
    """The protocol that `RepeatedReply` uses to decide whether and when to retry a call."""

    def wait_s(self, error: RpcError) -> float | None:
        """Return the delay before the next attempt, or `None` if the call must not be retried."""
        ...

    def next_call(self) -> Call:
        """Begin the next retry and return the `Call` to send."""
        ...


class RepeatedReply:
    """An async iterator over a streaming reply that retries the call if it fails before any items arrive."""

    __slots__ = ("_attempts", "_batches", "_call", "_delivered", "_handler", "_items", "cancel_safe")

    def __init__(self, handler: Handler, call: Call, items: Any, attempts: MoreAttempts) -> None:
        self._handler = handler
        self._call = call
        self._attempts = attempts
        self._items = items
        self._batches = batches_of(items)
        self._delivered = False
        self.cancel_safe = False  # an interrupted attempt cannot be resumed

    def __aiter__(self) -> Self:
        return self

    def __anext__(self) -> Awaitable[Batch]:
        return self._batches.__anext__() if self._delivered else self._first()

    async def _first(self) -> Batch:
        while True:
            try:
                # `_items` is None after a failed attempt. The next one starts here, so that its errors are retried too.
                if self._items is None:
                    self._items = await self._handler(self._call)
                    self._batches = batches_of(self._items)
                batch = await self._batches.__anext__()
            except RpcError as error:
                if not self._withdraw_start():
                    raise
                wait_s = self._attempts.wait_s(error)
                if wait_s is None:
                    raise
            else:
                self._delivered, self.cancel_safe = True, is_cancel_safe(self._batches)
                return batch
            await self.aclose()
            await asyncio.sleep(wait_s)
            self._items = None
            self._call = self._attempts.next_call()

    def _withdraw_start(self) -> bool:
        """Reset the stream's start for a retry. Return False if the caller would miss the events in between."""
        start = stream_start.get()
        if start is None:
            return True
        is_subscribed = start.is_set and self._call.method.subscription
        return not is_subscribed and start.withdraw()

    async def aclose(self) -> None:
        """Close the current attempt's stream."""
        if self._items is not None:
            await self._items.aclose()


def is_awaited(start: StreamStart | None) -> bool:
    """Return whether the caller is still in `wait_started`, so that it does not expect any event yet."""
    return start is not None and start.waiter is not None and not start.is_set


class RepeatableSource:
    """Wraps a request stream and records whether it has been read. A call cannot be retried after that."""

    def __init__(self, items: AsyncIterable[Any]) -> None:
        self._items = items
        self._iterator: AsyncIterator[Any] | None = None

    @property
    def begun(self) -> bool:
        """Whether the request stream has been read from. If so, the call cannot be retried."""
        return self._iterator is not None

    def __aiter__(self) -> AsyncIterator[Any]:
        self._iterator = aiter(self._items)
        return self._iterator

    def __anext__(self) -> Awaitable[Any]:
        return (self._iterator or aiter(self)).__anext__()


def with_source(call: Call) -> tuple[Call, RepeatableSource | None]:
    """Wrap the call's request stream to track whether it has been read, and return the new call and the wrapper.

    If the stream argument is not an async iterable, the call is returned unchanged and the wrapper is `None`.
    """
    index = next(number for number, parameter in enumerate(call.method.parameters) if parameter.is_stream)
    if not hasattr(call.arguments[index], "__aiter__"):
        return call, None
    source = RepeatableSource(call.arguments[index])
    arguments = (*call.arguments[:index], source, *call.arguments[index + 1 :])
    return msgspec.structs.replace(call, arguments=arguments), source
