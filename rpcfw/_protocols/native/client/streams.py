"""The streams of a client's calls: opened with the call, fed by a task, and closed with the call.

One end of a stream, with its batches and its credit, is in `streams`. Calls themselves are kept by `pending_calls`.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import AsyncIterator, Callable, Container
from typing import Any, Self

from rpcfw._core.call import Call
from rpcfw._core.codec import MessageError
from rpcfw._core.items import Batch, Items
from rpcfw._core.method_codec import MethodCodec
from rpcfw._protocols.native.session import Session
from rpcfw._protocols.native.streams import ItemReceiver, ItemSender
from rpcfw._protocols.native.wire.frames import CREDIT, END, ITEMS, REQUEST, UNKEPT
from rpcfw.errors import Code, Origin, RpcError

_Pump = asyncio.Task[None]
"""The task that sends a call's stream, while the caller waits for the result."""


class ClientStreams:
    """What a client's connection knows of its calls' streams.

    Args:
        session: carries the frames.
        calls: the streams of the calls in progress, kept by the connection.
        expect: enters a call there; its future has the outcome, None where the result is a stream.
        give_up: ends a call before its reply; the code tells the server why, an error the call's future.
    """

    def __init__(
        self,
        session: Session,
        calls: Container[int],
        expect: Callable[[Call, MethodCodec, int], asyncio.Future[Any]],
        give_up: Callable[[int, Code, Exception | None], None],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._session = session
        self._calls = calls
        self._expect = expect
        self._give_up = give_up
        self._receivers: dict[int, ItemReceiver] = {}
        self._senders: dict[int, ItemSender] = {}
        self._context = contextvars.copy_context()  # the connection's own

    async def call(
        self, call: Call, codec: MethodCodec, stream: int, head: tuple[int, int, int], body: Any
    ) -> Any:
        """Make a call that has streams.

        Args:
            call: with an async iterator among its arguments, where it streams to the server.
            codec: of its method.
            stream: its number.
            head: flags, method and extra of the REQUEST.
            body: of the REQUEST.
        """
        flags, method, extra = head
        writer = self._session.writer
        source: AsyncIterator[Any] | None = None
        if codec.spec.kind.streams_in:
            flags &= ~END
            source = _source(call, codec)
        future = self._expect(call, codec, stream)
        receiver: ItemReceiver | None = None
        if codec.items_out is not None:
            receiver = self._receivers[stream] = ItemReceiver(
                codec.items_out,
                codec.path,
                self._session.settings.window_bytes,
                self._session.budget,
                lambda credit: writer.send(CREDIT, 0, 0, stream, credit),
                lambda problem: self._abandon(stream, problem),
            )
            receiver.traffic = call.traffic
            future.add_done_callback(receiver.end_with)
        writer.send(REQUEST, flags, method, stream, extra, body)
        pump: _Pump | None = None
        if source is not None:
            assert codec.items_in is not None
            sender = self._senders[stream] = ItemSender(self._loop, writer, codec.items_in, stream)
            sender.traffic = call.traffic
            pump = self._loop.create_task(self._send_items(stream, sender, source))
            future.add_done_callback(lambda _: _stop(pump))
        if receiver is not None:
            return Items(_Received(self, stream, receiver, pump))
        try:
            return await future
        except asyncio.CancelledError:
            self._give_up(stream, Code.CANCELLED, None)
            raise
        finally:
            del future  # which has the error, whose traceback has this frame
            await _end(pump)

    def stop(self, stream: int) -> None:
        """A RESET of this call follows: send no items of it after that."""
        sender = self._senders.get(stream)
        if sender is not None:
            sender.stop()

    def items_of(self, stream: int) -> int:
        """How many items of a reply have come."""
        receiver = self._receivers.get(stream)
        return receiver.arrived if receiver is not None else 0

    def is_empty(self) -> bool:
        """Whether no call has an open end of a stream here."""
        return not (self._receivers or self._senders)

    # frames from the server

    def take_items(self, flags: int, method: int, stream: int, extra: int, body: bytes | memoryview) -> None:
        """Take an ITEMS frame."""
        receiver = self._receivers.get(stream)
        if receiver is None or stream not in self._calls:
            return  # the caller has given up
        problem = receiver.take(body, extra, kept=not flags & UNKEPT)
        if problem is not None:
            self._abandon(stream, problem)

    def take_credit(self, flags: int, method: int, stream: int, extra: int, body: bytes | memoryview) -> None:
        """Take a CREDIT frame."""
        sender = self._senders.get(stream)
        if sender is not None:
            sender.grant(extra)

    # from the server

    def _abandon(self, stream: int, problem: RpcError) -> RpcError:
        """End a stream from the server early, as an item is wrong. Returns the error for the consumer."""
        code = Code.INTERNAL if problem.code is Code.INVALID_ARGUMENT else problem.code
        error = RpcError(code, problem.message, origin=Origin.CONNECTION, executed=True)
        self._give_up(stream, problem.code, error)
        return error

    def forget(self, stream: int, receiver: ItemReceiver, pump: _Pump | None) -> None:
        """Nobody reads this stream any more; its call may be in progress."""
        self._receivers.pop(stream, None)
        # the observers of a call may have its error, whose traceback has the receiver: a reference cycle
        receiver.traffic = None
        receiver.drop()
        self._give_up(stream, Code.CANCELLED, None)
        _stop(pump)

    def forget_soon(self, stream: int, receiver: ItemReceiver, pump: _Pump | None) -> None:
        """The same for the garbage collector, which may run in any thread."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self.forget, stream, receiver, pump, context=self._context)

    # to the server

    async def _send_items(self, stream: int, sender: ItemSender, source: AsyncIterator[Any]) -> None:
        """Feed the call's stream. What the source raises, the caller of the call gets."""
        try:
            await sender.send_all(source)
        except Exception as error:
            problem = (
                RpcError(Code.INVALID_ARGUMENT, str(error)) if isinstance(error, MessageError) else error
            )
            self._give_up(stream, Code.CANCELLED, problem)
        else:
            if stream in self._calls:
                self._session.writer.send(ITEMS, END, 0, stream, 0)
        finally:
            sender.traffic = None
            self._senders.pop(stream, None)


class _Received:
    """The batches of a reply. Closing them, or letting go of them before their end, ends the call."""

    __slots__ = ("_over", "_pump", "_receiver", "_stream", "_streams")
    cancel_safe = True

    def __init__(
        self, streams: ClientStreams, stream: int, receiver: ItemReceiver, pump: _Pump | None
    ) -> None:
        self._streams = streams
        self._stream = stream
        self._receiver = receiver
        self._pump = pump
        self._over = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Batch:
        if self._over:
            raise StopAsyncIteration
        batch = await self._receiver.next_batch()
        if batch is None:
            await _end(self._pump)  # cancelled here, it tells the end to the next reader
            self._over = True
            self._streams.forget(self._stream, self._receiver, None)
            self._receiver.raise_end()
        return batch

    async def aclose(self) -> None:
        if not self._over:
            self._over = True
            self._streams.forget(self._stream, self._receiver, None)
            await _end(self._pump)

    def __del__(self) -> None:
        if not self._over:
            self._streams.forget_soon(self._stream, self._receiver, self._pump)


def _source(call: Call, codec: MethodCodec) -> AsyncIterator[Any]:
    """What the caller streams to the server."""
    assert codec.stream_index is not None
    source: AsyncIterator[Any] = call.arguments[codec.stream_index]
    if not hasattr(source, "__aiter__"):
        raise RpcError(
            Code.INVALID_ARGUMENT,
            f"{codec.path}: the stream argument must be an async iterator, not {type(source).__name__}",
        )
    return source


def _stop(pump: _Pump | None) -> None:
    """Cancel it once. A second time would interrupt the cleanup of the caller's stream."""
    if pump is not None and not pump.cancelling():
        pump.cancel()


async def _end(pump: _Pump | None) -> None:
    if pump is not None and not pump.done():
        _stop(pump)
        await asyncio.wait([pump])
