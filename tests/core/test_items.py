"""Items in batches, read one by one or passed on as batches."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any

import pytest

from rpcfw._core.items import Batch, Items, WatchedItems, batches_of, through


class Source:
    """Batches, and whether their end has been run."""

    def __init__(self, *batches: Batch, error: Exception | None = None) -> None:
        self.closed = False
        self._batches = batches
        self._error = error

    async def run(self) -> AsyncGenerator[Batch, None]:
        try:
            for batch in self._batches:
                yield batch
            if self._error is not None:
                raise self._error
        finally:
            self.closed = True


async def singles() -> AsyncIterator[int]:
    for number in (1, 2):
        yield number


async def test_batches_are_taken_apart_in_order() -> None:
    source = Source([1, 2], [3], [4, 5])
    assert [item async for item in Items(source.run())] == [1, 2, 3, 4, 5]
    assert source.closed


async def test_batches_are_forwarded_as_they_came() -> None:
    batches: list[Any] = [[1, 2], [3]]
    handed = [batch async for batch in batches_of(Items(Source(*batches).run()))]
    assert all(a is b for a, b in zip(handed, batches, strict=True))


async def test_iteration_can_switch_from_items_to_batches() -> None:
    items = Items(Source([1, 2, 3], [4]).run())
    assert await anext(items) == 1
    assert [batch async for batch in batches_of(items)] == [[2, 3], [4]]
    items = Items(Source([1], [4]).run())
    assert await anext(items) == 1
    assert [batch async for batch in batches_of(items)] == [[4]]


async def test_an_error_comes_after_the_items_before_it() -> None:
    items, got = Items(Source([1, 2], error=ValueError("no")).run()), list[int]()
    with pytest.raises(ValueError, match="no"):
        async for item in items:
            got.append(item)
    assert got == [1, 2]


async def test_closing_closes_the_batches() -> None:
    source = Source([1, 2], [3])
    items = Items(source.run())
    assert await anext(items) == 1
    await items.aclose()
    assert source.closed
    assert [item async for item in items] == []


async def test_closing_the_rest_closes_the_batches() -> None:
    source = Source([1, 2], [3])
    items = Items(source.run())
    assert await anext(items) == 1
    rest: Any = items.batches()
    assert await anext(rest) == [2]
    await rest.aclose()
    assert source.closed


async def test_single_items_are_batches_of_one() -> None:
    assert [batch async for batch in batches_of(singles())] == [(1,), (2,)]


async def test_a_layer_sees_batches_where_there_are_some_and_else_single_items() -> None:
    seen: list[Any] = []

    async def layer(given: Any) -> AsyncGenerator[Any, None]:
        async for what in given:
            seen.append(what)
            yield what

    assert [item async for item in through(singles(), layer)] == [1, 2]
    assert [item async for item in through(Items(Source([3, 4]).run()), layer)] == [3, 4]
    assert seen == [1, 2, [3, 4]]


async def test_watched_items_report_their_end_once() -> None:
    ends: list[Any] = []

    def watched(*batches: Batch, error: Exception | None = None) -> WatchedItems:
        return WatchedItems(Source(*batches, error=error).run(), ends.append)

    items = watched([1], [2])
    assert [item async for item in items] == [[1], [2]]
    await items.aclose()
    assert ends == [None]
    items = watched([1], error=(broken := ValueError("broken")))
    with pytest.raises(ValueError, match="broken"):
        assert [item async for item in items]
    assert [item async for item in items] == []
    assert ends == [None, broken]
    await watched([1]).aclose()  # before the first item
    forgotten = watched([1])
    del forgotten
    await asyncio.sleep(0)
    assert [type(end) for end in ends[2:]] == [GeneratorExit, GeneratorExit]
    with pytest.raises(TypeError):
        WatchedItems(7, ends.append)
    assert isinstance(ends[-1], TypeError)


async def test_watched_items_report_their_start_once() -> None:
    told: list[str] = []
    items = WatchedItems(
        Source([1], [2]).run(), lambda error: told.append("over"), lambda: told.append("begun")
    )
    assert [item async for item in items] == [[1], [2]]
    assert told == ["begun", "over"]


async def test_watched_items_may_end_otherwise_than_the_stream_did() -> None:
    def end_quietly(error: BaseException | None) -> None:
        raise StopAsyncIteration from None

    items = WatchedItems(Source([1], error=ValueError("broken")).run(), end_quietly)
    assert [item async for item in items] == [[1]]


async def test_a_wait_for_watched_items_may_be_cancelled_where_the_items_allow_it() -> None:
    ends: list[Any] = []
    queue: asyncio.Queue[int] = asyncio.Queue()

    class Waiting:
        def __init__(self, *, cancel_safe: bool) -> None:
            self.cancel_safe = cancel_safe

        def __aiter__(self) -> Any:
            return self

        async def __anext__(self) -> int:
            return await queue.get()

    for is_safe in (True, False):
        items = WatchedItems(Waiting(cancel_safe=is_safe), ends.append)
        waiting = asyncio.ensure_future(anext(items))
        await asyncio.sleep(0)
        waiting.cancel()
        await asyncio.wait([waiting])
        assert any(isinstance(end, asyncio.CancelledError) for end in ends) is not is_safe
        queue.put_nowait(1)
        assert [await anext(items, "over")] == ([1] if is_safe else ["over"])
