"""The items of a stream for their reader, one by one or in the batches in which they were received.

An async generator ends when a wait for its next item is cancelled, as by `asyncio.wait_for(anext(items), 0.2)`. The
classes here do not: the next call continues where the cancelled one was.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, NoReturn, Protocol, Self, TypeVar

T = TypeVar("T")
Batch = Sequence[Any]
"""At least one item, in order."""


class Batches(Protocol):
    """An async iterator of batches that can be closed. `is_cancel_safe` says whether waits may be cancelled."""

    def __aiter__(self) -> AsyncIterator[Batch]: ...

    def __anext__(self) -> Awaitable[Batch]: ...

    def aclose(self) -> Awaitable[None]:
        """End the stream."""
        ...


def is_cancel_safe(items: object) -> bool:
    """Whether a wait for the next item may be cancelled without ending the stream or losing an item.

    Such an iterator has a true attribute `cancel_safe`. Async generators have none.
    """
    return getattr(items, "cancel_safe", False) is True


class Items(AsyncGenerator[Any, None]):
    """An async iterator of single items, made from one of batches. It can be closed.

    Several tasks may read it; each item goes to one of them.

    Args:
        batches: the batches. This object closes them when it is closed.
    """

    __slots__ = ("_at_hand", "_batches", "_over")

    def __init__(self, batches: Batches) -> None:
        self._batches = batches
        self._at_hand: deque[Any] = deque()
        self._over = False

    @property
    def cancel_safe(self) -> bool:
        """Whether the batches are cancel-safe."""
        return is_cancel_safe(self._batches)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        at_hand = self._at_hand
        if at_hand:
            return at_hand.popleft()
        try:
            while True:
                at_hand += await self._batches.__anext__()
                if at_hand:  # another task may have taken them
                    return at_hand.popleft()
        except asyncio.CancelledError:
            self._interrupted()
            del self  # otherwise the traceback would keep the stream alive after its reader has dropped it
            raise
        except BaseException:
            self._over = True
            del self
            raise

    def _interrupted(self) -> None:
        """Called when a wait for an item was cancelled. The reader may continue to read."""

    async def aclose(self) -> None:
        """End the stream. Items that were not read are lost."""
        self._over = True
        self._at_hand.clear()
        await self._batches.aclose()

    async def asend(self, value: None) -> Any:
        """The next item. This method exists because streams may be declared as async generators."""
        return await self.__anext__()

    async def athrow(self, typ: Any, val: Any = None, tb: Any = None) -> NoReturn:
        """End the stream and raise the exception."""
        await self.aclose()
        raise typ if val is None else val

    def batches(self) -> Batches:
        """The batches as they were received. The first one is the rest of a batch that has been read in part.

        Closing this object or the batches ends the stream.
        """
        if not self._at_hand:
            return self._batches
        rest = list(self._at_hand)
        self._at_hand.clear()
        return _Resumed(rest, self._batches)


class _Resumed:
    """Batches that begin with the rest of a partly read one."""

    __slots__ = ("_batches", "_rest")

    def __init__(self, rest: Batch, batches: Batches) -> None:
        self._rest = rest
        self._batches = batches

    @property
    def cancel_safe(self) -> bool:
        return is_cancel_safe(self._batches)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Batch:
        rest, self._rest = self._rest, ()
        return rest or await self._batches.__anext__()

    async def aclose(self) -> None:
        await self._batches.aclose()


class _Singles:
    """Batches of one item each. Not a generator, since that would have to be closed."""

    __slots__ = ("_items",)

    def __init__(self, items: Any) -> None:
        self._items: AsyncIterator[Any] = aiter(items)

    @property
    def cancel_safe(self) -> bool:
        return is_cancel_safe(self._items)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Batch:
        return (await self._items.__anext__(),)


class WatchedItems:
    """Items, or batches of them, with a function that is called once when they end.

    An async generator cannot do this: if it is closed before its first item, its code never runs.

    Args:
        items: an async iterable.
        ended: called with None after the last item, with the error of a failed stream, or with a `GeneratorExit` if the
            stream was closed or garbage collected. If it raises, that replaces the error.
        began: called when the first item has come.
    """

    __slots__ = ("_began", "_ended", "_items", "_loop")

    def __init__(
        self,
        items: Any,
        ended: Callable[[BaseException | None], None],
        began: Callable[[], None] | None = None,
    ) -> None:
        self._began = began
        self._ended: Callable[[BaseException | None], None] | None = ended
        self._loop = asyncio.get_running_loop()
        try:
            self._items: Any = aiter(items)
        except BaseException as error:
            self._end(error)
            raise

    @property
    def cancel_safe(self) -> bool:
        """Whether the items are cancel-safe."""
        return is_cancel_safe(self._items)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        if self._ended is None:
            raise StopAsyncIteration
        try:
            item = await self._items.__anext__()
        except StopAsyncIteration:
            self._end(None)
            raise
        except BaseException as error:
            if not (isinstance(error, asyncio.CancelledError) and self.cancel_safe):
                self._end(error)
            raise
        if self._began is not None:
            began, self._began = self._began, None
            began()
        return item

    async def aclose(self) -> None:
        """Close the items, then call the function."""
        try:
            close = getattr(self._items, "aclose", None)
            if close is not None:
                await close()
        finally:
            self._end(GeneratorExit())

    def __del__(self) -> None:
        ended, self._ended = self._ended, None
        if ended is None:
            return
        if self._loop.is_closed():
            ended(GeneratorExit())
        else:  # the garbage collector may run in any thread
            self._loop.call_soon_threadsafe(ended, GeneratorExit())

    def _end(self, error: BaseException | None) -> None:
        ended, self._ended = self._ended, None
        if ended is not None:
            ended(error)


def batches_of(items: Any) -> AsyncIterator[Batch]:
    """The items of any async iterable in batches: the original ones if it has them, otherwise of one item each.

    Close the iterable, not the result.
    """
    return aiter(items.batches()) if isinstance(items, Items) else _Singles(items)


def through(items: Any, layer: Callable[[Any], Any]) -> Any:
    """Apply a layer, such as `WatchedItems`, to items. If they have batches, it is applied to these, which is faster.

    Args:
        items: an async iterable.
        layer: makes an async iterator from another one, and closes that when it is closed.
    """
    return Items(layer(items.batches())) if isinstance(items, Items) else layer(items)


def aclosing(items: AsyncIterator[T]) -> contextlib.AbstractAsyncContextManager[AsyncIterator[T]]:
    """Return a context manager that closes a stream when the block ends, and so ends its call.

        async with rpcfw.aclosing(orders.watch("ada")) as items:
            async for item in items:
                break

    Use it instead of `contextlib.aclosing`, which type checkers reject for a method that returns `AsyncIterator`.
    """
    closable: Any = items
    return contextlib.aclosing(closable) if hasattr(items, "aclose") else contextlib.nullcontext(items)
