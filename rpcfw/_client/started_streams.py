"""Lets a handler declare that its stream has started, and lets the caller wait for that."""

from collections.abc import AsyncIterable
from typing import Any

from rpcfw._core.call import hooks_of, serving
from rpcfw._protocols.calls.reply_stream import ReplyStream


async def wait_started(stream: AsyncIterable[Any]) -> None:
    """Start a streaming call, and wait until its handler calls `mark_started`, yields an item or returns.

    No item is consumed. After this function has returned, the call is not retried, because a retry could miss events.

    Example:
        ```python
        events = orders.watch()
        await rpcfw.wait_started(events)
        await orders.place("tea")  # `events` receives this order
        ```

    Raises:
        RpcError: The call failed before it started. Declared errors are raised too.
        TypeError: `stream` was not returned by a method of an async stub.
    """
    if not isinstance(stream, ReplyStream):
        raise TypeError(
            f"wait_started() expects the stream that a method of an async stub returned, got {stream!r}; "
            "call it before you wrap the stream"
        )
    await stream.wait_started()


def mark_started() -> None:
    """Notify the caller that the current call's stream has started, for example after subscribing to events.

    This ends the caller's `wait_started`. HTTP and gRPC callers receive the response headers. If the stream has already
    started, this function does nothing.

    Example:
        ```python
        async def watch(self) -> AsyncIterator[Order]:
            async with self.broker.subscribe() as orders:
                rpcfw.mark_started()
                async for order in orders:
                    yield order
        ```

    Raises:
        LookupError: Called outside a handler, or in an `in_process` method.
        TypeError: The method does not return a stream.
    """
    call = serving()
    if call is None:
        raise LookupError(
            "mark_started() can only be called inside a handler, and not in an @in_process method; "
            "use @rpcfw.in_thread, or yield a first item to start the stream"
        )
    if not call.method.kind.streams_out:
        raise TypeError(f"mark_started() requires a method that returns a stream, not {call.method.path}")
    context, dispatcher = hooks_of(call.server_context).locate()
    if context is not None and dispatcher is not None:
        dispatcher.run_on_loop(lambda: None if context.ended else context.announce_stream())
