"""The two ends of a stream of items: the sender sends as far as its credit goes, the receiver grants credit."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterable, Callable
from typing import Any, NoReturn, Self

from rpcfw._core.budget import Budget
from rpcfw._core.call import Traffic
from rpcfw._core.codec import Plan, fitting_items
from rpcfw._core.items import Batch, Items
from rpcfw._core.observers.observation import exact_clock
from rpcfw._core.runtime.notifier import Notifier
from rpcfw._protocols.native.frame_writer import FrameWriter
from rpcfw._protocols.native.wire.frames import ITEMS
from rpcfw._protocols.native.wire.window import ReceiveWindow, SendWindow, cost_of
from rpcfw.errors import Code, ProtocolError, RpcError

HELD_BYTES = 64 * 1024
"""Messages of at least this size count against the memory budget for as long as they are held."""
_BATCH_ITEMS = 64
_ENOUGH_BYTES = 8 * 1024
_MOST_ITEMS = 256
"""Only tiny items go in batches of more than `_BATCH_ITEMS`. Where each item is several objects, a larger batch makes
Python's garbage collector run at the receiver, as it does after about 700 new objects."""
_BATCH_BYTES = 32 * 1024
_BATCH_S = 0.005
"""If the last batch is older than this, an item is sent at once: the producer may compute without awaiting."""
_ARRAY_HEAD_BYTES = 3
_LENGTH_BYTES = {0xDC: 2, 0xDD: 4}
"""How wide the length of an array is, where it does not stand in the head itself."""


class ItemSender:
    """Sends what an async iterator yields, in batches, as far as the credit goes.

    Items are encoded when they are yielded, so the producer may reuse its objects. A batch is sent when it is full,
    when the producer awaits something, or when the previous one is `_BATCH_S` old. The first item is sent at once.

    Attributes:
        traffic: is told what is sent, if there are observers.
    """

    __slots__ = ("_batch", "_clock", "_due_at", "_granted", "_loop", "_over", "_plan", "_scheduled", "_stream",
                 "_window", "_writer", "traffic")  # fmt: skip

    def __init__(self, loop: asyncio.AbstractEventLoop, writer: FrameWriter, plan: Plan, stream: int) -> None:
        self._loop = loop
        self._writer = writer
        self._plan = plan
        self._stream = stream
        self._window = SendWindow(writer.limits.window_bytes)
        self._batch: list[bytes] = []
        self._clock = exact_clock(loop)
        self._due_at = -math.inf
        self._scheduled = False
        self._over = False
        self._granted: asyncio.Future[None] | None = None
        self.traffic: Traffic | None = None

    async def send_all(self, items: AsyncIterable[Any]) -> None:
        """Send all items. The iterator is closed when this ends, however it ends. Raises what the iterator raises,
        and MessageError for an item that cannot be serialized.
        """
        window, writer, batch, encode = self._window, self._writer, self._batch, self._plan.encode
        iterator, clock = aiter(items), self._clock
        size, most = 0, writer.limits.max_message_bytes - _ARRAY_HEAD_BYTES
        try:
            async for item in iterator:
                try:
                    data: Any = encode(item)  # bytes: items are never sent in parts
                except Exception as error:
                    raise self._plan.encoding_error(error, item) from error
                size += len(data)
                if size > most:
                    self._check_size(len(data), most)
                    await self._send_batch()
                if not batch:
                    size = len(data)
                    while window.credit <= 0 or writer.congested:
                        await self._wait()
                    if not self._scheduled:
                        self._scheduled = True
                        self._loop.call_soon(self._turn)
                batch.append(data)
                count = len(batch)
                if clock() >= self._due_at:
                    await self._send_batch()
                    writer.flush()
                    await asyncio.sleep(0)  # some loops only write between iterations
                elif size >= _BATCH_BYTES or (
                    count >= _BATCH_ITEMS and (size >= _ENOUGH_BYTES or count >= _MOST_ITEMS)
                ):
                    await self._send_batch()
            await self._send_batch()
        except Exception:
            await self._send_batch()  # what was yielded before still arrives
            raise
        finally:
            batch.clear()
            close = getattr(iterator, "aclose", None)
            if close is not None:
                await close()

    def grant(self, credit: int) -> None:
        """The receiver has consumed. Raises ProtocolError for an absurd credit."""
        self._window.grant(credit)
        if self._granted is not None and self._window.credit > 0:
            if not self._granted.done():
                self._granted.set_result(None)
            self._granted = None

    def stop(self) -> None:
        """The stream was reset: send nothing more of it."""
        self._over = True

    def _check_size(self, size: int, most: int) -> None:
        if size > most:
            limit = most + _ARRAY_HEAD_BYTES
            message = f"a stream item of {size:,} bytes is over the {limit:,} that the peer accepts; cut it in pieces"
            raise RpcError(Code.RESOURCE_EXHAUSTED, message)

    async def _send_batch(self) -> None:
        """Send what is there, in its turn: a large message of this stream goes out whole before the next begins."""
        writer, stream = self._writer, self._stream
        if writer.is_sending(stream):
            await writer.sent(stream)
        self._flush()
        if writer.is_sending(stream):
            await writer.sent(stream)

    async def _wait(self) -> None:
        if self._writer.congested:
            await self._writer.ready()
        if self._window.credit <= 0:
            self._granted = self._loop.create_future()
            await self._granted

    def _turn(self) -> None:
        if self._writer.is_sending(self._stream):
            self._writer.when_sent(self._stream, self._turn)
            return
        self._scheduled = False
        self._flush()

    def _flush(self) -> None:
        batch = self._batch
        count = len(batch)
        if not count:
            return
        if self._over:
            batch.clear()
            return
        head = bytes((0x90 | count,)) if count < 16 else b"\xdc" + count.to_bytes(2, "big")
        body = head + b"".join(batch)
        self._due_at = self._clock() + _BATCH_S
        self._window.credit -= cost_of(len(body), count)
        self._writer.send(ITEMS, 0, 0, self._stream, count, body)
        if self.traffic is not None:
            self.traffic.items(count, len(body), is_sent=True)
        batch.clear()


class ItemReceiver:
    """Holds what came of a stream until it is iterated over, and grants credit for what was taken.

    Items are validated when they are taken, those of large batches on arrival. Memory is bounded by the window, and
    large batches count against the budget until they are consumed. Made for one consumer.

    Args:
        plan: of the items.
        path: the method's name, for errors.
        window_bytes: credit of the stream at its start.
        budget: memory for large messages.
        grant: sends credit to the peer.
        abandon: called when the stream ends early on this side because of an item that does not fit; it may return
            another error to tell the consumer.

    Attributes:
        arrived: how many items have come.
        traffic: is told of them, if there are observers.
    """

    __slots__ = ("_abandon", "_batches", "_budget", "_ended", "_error", "_grant", "_path", "_plan", "_taken",
                 "_waiters", "_window", "arrived", "traffic")  # fmt: skip

    def __init__(
        self,
        plan: Plan,
        path: str,
        window_bytes: int,
        budget: Budget,
        grant: Callable[[int], None],
        abandon: Callable[[RpcError], RpcError | None],
    ) -> None:
        self._plan = plan
        self._path = path
        self._window = ReceiveWindow(window_bytes)
        self._budget = budget
        self._grant = grant
        self._abandon = abandon
        self._batches: deque[tuple[Batch | bytes | memoryview, int, int]] = deque()
        self._taken = 0
        self.arrived = 0
        self.traffic: Traffic | None = None
        self._ended = False
        self._error: BaseException | None = None
        self._waiters = Notifier()

    def take(self, body: bytes | memoryview, count: int, *, kept: bool) -> RpcError | None:
        """A batch came; returns why it cannot be used, if so.

        A small one is decoded when it is taken: the objects of a whole window, made here, would make the
        collector run over and over, and would be out of the cache when they are used.

        Args:
            body: the batch, empty where the reader had no memory for it.
            count: how many items it says to have.
            kept: whether the reader had memory for it.

        Raises:
            ProtocolError: it came without credit, or does not hold as many items as it says.
        """
        size = len(body)
        cost = cost_of(size, count)
        self._window.arrive(cost)
        if self._ended:
            return None
        held = size if size >= HELD_BYTES else 0
        if not kept or (held and not self._budget.take(held)):
            used, limit = self._budget.used, self._budget.limit
            message = (
                f"{self._path}: an item found no memory; large messages hold {used:,} of the {limit:,} bytes "
                "of max_memory_bytes here"
            )
            return RpcError(Code.RESOURCE_EXHAUSTED, message)
        batch: Batch | bytes | memoryview = body
        if held:
            try:
                batch = self._plan.decode(body)
            except Exception as error:
                self._budget.give(held)
                if fitting := fitting_items(self._plan, body):
                    self._batches.append((fitting, cost, 0))
                return self._misfit(error, body)
        length = _length_of(body) if batch is body else len(batch)
        if length != count:
            self._budget.give(held)
            raise ProtocolError(f"{self._path}: a batch of {length:,} items says that it has {count:,}")
        self.arrived += count
        if self.traffic is not None:
            self.traffic.items(count, size, is_sent=False)
        self._batches.append((batch, cost, held))
        self._waiters.notify()
        return None

    def end(self, error: BaseException | None = None) -> None:
        """Nothing more comes; what is here is still delivered, then the error is raised."""
        if not self._ended:
            self._ended, self._error = True, error
            self._waiters.notify()

    def end_with(self, call: asyncio.Future[Any]) -> None:
        """End as a call has ended: a done-callback."""
        self.end(None if call.cancelled() else call.exception())

    def drop(self) -> None:
        """The call is over: nothing here is delivered any more, and a consumer that still waits is told so."""
        self._discard()
        self.end(RpcError(Code.CANCELLED, f"{self._path}: the call ended before its stream did"))

    def items(self) -> Items:
        """The items in order."""
        return Items(_Received(self))

    async def next_batch(self) -> Batch | None:
        """The next items as they came, or None at the end: `raise_end` tells how it ended.

        A batch counts as taken when the next is asked for. Cancelling this loses nothing.
        """
        while True:
            taken, self._taken = self._taken, 0  # also what another reader took while this one waited
            if taken:
                granted = self._window.consume(taken)
                if granted and not self._ended:
                    self._grant(granted)
            if self._batches:
                break
            if self._ended:
                return None
            await self._waiters.next_change()
        batch, self._taken, held = self._batches.popleft()
        self._budget.give(held)
        return self._decoded(batch) if isinstance(batch, bytes | memoryview) else batch

    def raise_end(self) -> NoReturn:
        """Raise the error that the stream ended with, once, or StopAsyncIteration."""
        # forget it: its traceback will have frames that have this receiver
        error, self._error = self._error, None
        try:
            raise error or StopAsyncIteration
        finally:
            del error

    def leave(self) -> None:
        """The consumer wants no more. A reader that waits for an item all the same is told so."""
        self._discard()
        if not self._ended and self._waiters:
            self._error = RpcError(Code.CANCELLED, f"{self._path}: the stream was closed before its end")
        self._ended = True
        self._waiters.notify()

    def _decoded(self, body: bytes | memoryview) -> Batch | None:
        """A batch that is taken; where an item does not fit, what came before it, and nothing after it counts."""
        try:
            items: list[Any] = self._plan.decode(body)
        except Exception as error:
            problem = self._misfit(error, body)
            self._ended = True
            self._discard()
            self._error = self._abandon(problem) or problem
            return fitting_items(self._plan, body) or None
        return items

    def _misfit(self, error: Exception, body: bytes | memoryview) -> RpcError:
        problem = self._plan.decoding_error(error, body)
        return RpcError(Code.INVALID_ARGUMENT, f"{self._path}: an item does not fit: {problem}")

    def _discard(self) -> None:
        for _, _, held in self._batches:
            self._budget.give(held)
        self._batches.clear()


class _Received:
    """The batches that a receiver holds."""

    __slots__ = ("_receiver",)
    cancel_safe = True

    def __init__(self, receiver: ItemReceiver) -> None:
        self._receiver = receiver

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Batch:
        batch = await self._receiver.next_batch()
        if batch is None:
            self._receiver.raise_end()
        return batch

    async def aclose(self) -> None:
        self._receiver.leave()


def _length_of(body: bytes | memoryview) -> int:
    """How many values the array has that a batch is; 0 where it is none."""
    head = body[0] if len(body) else 0
    if head & 0xF0 == 0x90:
        return head & 0x0F
    width = _LENGTH_BYTES.get(head, 0)
    return int.from_bytes(body[1 : 1 + width], "big")
