"""Streams between threads and an event loop: iterables that a call reads, and items that a thread takes.

They are for the blocking client, whose loop runs in a thread of its own.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import queue
import threading
from collections import deque
from collections.abc import AsyncIterator, Iterable, Iterator
from typing import Any

_PREFETCHED_ITEMS = 256
_END = object()


class Pipe:
    """Items on their way from the loop to a waiting thread, a bounded number of them."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._items: deque[Any] = deque()
        self._changed = threading.Condition()
        self._ended = False
        self._room = asyncio.Event()

    async def fill(self, items: AsyncIterator[Any]) -> None:
        """On the loop: put items in until they end, waiting while there is no room."""
        async for item in items:
            with self._changed:
                self._items.append(item)
                full = len(self._items) >= _PREFETCHED_ITEMS
                self._changed.notify()
            if full:
                self._room.clear()
                await self._room.wait()

    def end(self) -> None:
        """From any thread: nothing more comes."""
        with self._changed:
            self._ended = True
            self._changed.notify()

    def drain(self) -> Iterator[Any]:
        """In the thread: take items out until they end."""
        while True:
            with self._changed:
                while not self._items and not self._ended:
                    self._changed.wait()
                items, self._items = self._items, deque()
            if not items:
                return
            with contextlib.suppress(RuntimeError):  # the loop is closed: nobody waits for room
                self._loop.call_soon_threadsafe(self._room.set)
            yield from items


class Feed:
    """A plain iterable as an async one: the loop asks for each item, and a thread gets it.

    Generators, cursors of a database and the like are read in the thread that makes the call, since they may work in no
    other. What may wait for input without end has a thread of its own, so that the call can end meanwhile: what has a
    descriptor, as a file, and iterators that are written as a class.

    Args:
        items: the iterable.
        in_thread: read it in a thread of its own, whatever it is.

    Attributes:
        is_callers: whether the caller's thread is to call `serve`.
    """

    def __init__(self, items: Iterable[Any], *, in_thread: bool = False) -> None:
        self._items = iter(items)
        self._wanted: queue.SimpleQueue[tuple[asyncio.AbstractEventLoop, asyncio.Future[Any]] | None] = (
            queue.SimpleQueue()
        )
        is_class = inspect.isfunction(getattr(type(self._items), "__next__", None))
        self.is_callers = not (in_thread or is_class or hasattr(items, "fileno"))

    async def items(self) -> AsyncIterator[Any]:
        """On the loop: the items."""
        loop = asyncio.get_running_loop()
        if not self.is_callers:  # a daemon, so that an item that never comes holds nobody up
            threading.Thread(target=self.serve, name="rpcfw-items", daemon=True).start()
        try:
            while True:
                asked = loop.create_future()
                self._wanted.put((loop, asked))
                item = await asked
                if item is _END:
                    return
                yield item
        finally:
            self.end()

    def end(self) -> None:
        """From any thread: no more items are wanted."""
        self._wanted.put(None)

    def serve(self) -> None:
        """In the thread: get an item each time that one is wanted, until none is."""
        while (wanted := self._wanted.get()) is not None:
            loop, asked = wanted
            item, error = _END, None
            try:
                item = next(self._items, _END)
            except Exception as raised:
                error = raised
            except BaseException as raised:  # which would end the loop as well
                _answer(loop, asked, None, RuntimeError(f"the stream was cut short by {raised!r}"))
                raise
            if not _answer(loop, asked, item, error):
                return


def _answer(
    loop: asyncio.AbstractEventLoop, asked: asyncio.Future[Any], item: Any, error: Exception | None
) -> bool:
    """Give the loop what it has asked for; False when it is closed."""
    try:
        loop.call_soon_threadsafe(_settle, asked, item, error)
    except RuntimeError:
        return False
    return True


def _settle(asked: asyncio.Future[Any], item: Any, error: Exception | None) -> None:
    if asked.done():
        return
    if error is None:
        asked.set_result(item)
    else:
        asked.set_exception(error)
