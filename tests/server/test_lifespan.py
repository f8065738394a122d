"""Server lifespans: entry, exit and failures."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

import rpcfw

pytestmark = pytest.mark.both_loops
current: contextvars.ContextVar[str] = contextvars.ContextVar("current", default="unset")


@rpcfw.service
class Shop:
    """An async context manager that tells of itself, and takes no calls unless it is open."""

    def __init__(self) -> None:
        self.events: list[str] = []
        self.holding = asyncio.Event()

    async def __aenter__(self) -> Shop:
        self.events.append("open")
        return self

    async def __aexit__(self, *error: object) -> None:
        self.events.append("closed")

    async def ask(self) -> str:
        assert self.events == ["open"]
        return current.get()

    async def hold(self) -> None:
        self.holding.set()
        try:
            await asyncio.Event().wait()
        finally:
            self.events.append("cancelled")


async def test_a_lifespan_is_open_for_every_call_and_left_after_the_last() -> None:
    shop = Shop()
    async with rpcfw.serve(shop, lifespan=shop) as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(Shop).ask() == "unset"
        held = asyncio.create_task(client.stub(Shop).hold())
        await shop.holding.wait()
        await server.close()
        assert shop.events == ["open", "cancelled", "closed"]
        with pytest.raises(rpcfw.RpcError):
            await held
    assert shop.events == ["open", "cancelled", "closed"]


async def test_a_server_that_is_started_twice_is_open_once() -> None:
    shop = Shop()
    server = await rpcfw.serve(shop, lifespan=shop).start()
    async with server:
        assert len(server.endpoints) == 1
        assert shop.events == ["open"]
    assert shop.events == ["open", "closed"]


async def test_a_served_object_is_not_entered_unless_it_is_the_lifespan() -> None:
    async with Shop() as shop, rpcfw.serve(shop) as server, rpcfw.connect(server.endpoint) as client:
        await client.stub(Shop).ask()
    assert shop.events == ["open", "closed"]


async def test_handlers_find_the_context_variables_of_a_lifespan() -> None:
    shop = Shop()

    @contextlib.asynccontextmanager
    async def database() -> AsyncIterator[None]:
        current.set("the pool")
        async with shop:
            yield

    async with rpcfw.serve(shop, lifespan=database) as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(Shop).ask() == "the pool"


async def test_a_lifespan_exits_if_its_server_cannot_listen() -> None:
    shop = Shop()
    async with rpcfw.serve(Shop()) as other:
        with pytest.raises(OSError, match="in use"):
            await rpcfw.serve(shop, listen=other.endpoint, lifespan=shop).start()
    assert shop.events == ["open", "closed"]


async def test_cancelling_startup_cancels_the_lifespan_being_entered() -> None:
    begun, ended = asyncio.Event(), asyncio.Event()

    @contextlib.asynccontextmanager
    async def slow() -> AsyncIterator[None]:
        begun.set()
        try:
            await asyncio.Event().wait()
            yield
        finally:
            ended.set()

    starting = asyncio.create_task(rpcfw.serve(lifespan=slow).start())
    await begun.wait()
    starting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await starting
    assert ended.is_set()


@contextlib.asynccontextmanager
async def failing(when: str) -> AsyncIterator[None]:
    if when == "began":
        raise LookupError("no database")
    yield
    if when == "ended":
        raise LookupError("no database")


@pytest.mark.parametrize("when", ["began", "ended"])
async def test_an_error_of_a_lifespan_is_raised_and_says_where_it_arose(when: str) -> None:
    server = rpcfw.serve(lifespan=lambda: failing(when))
    with pytest.raises(LookupError) as caught:
        async with server:
            assert when == "ended"
    assert caught.value.__notes__ == [f"during lifespan {'startup' if when == 'began' else 'shutdown'}"]
    if when == "ended":
        await server.wait_closed()


async def test_a_server_ends_when_a_task_of_its_lifespan_fails() -> None:
    failing = asyncio.Event()

    async def fail() -> None:
        await failing.wait()
        raise LookupError("the feed is gone")

    @contextlib.asynccontextmanager
    async def feed() -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())
            yield

    with pytest.raises(ExceptionGroup) as caught:
        async with rpcfw.serve(lifespan=feed) as server:
            failing.set()
            await server.wait_closed()
    assert caught.group_contains(LookupError, match="the feed is gone")


async def test_a_lifespan_that_hangs_is_cancelled(virtual_clock: Any) -> None:
    @contextlib.asynccontextmanager
    async def hanging() -> AsyncIterator[None]:
        yield
        await asyncio.Event().wait()

    with pytest.raises(TimeoutError, match=r"hanging did not exit within 3 s"):
        async with rpcfw.serve(lifespan=hanging, listen="mem://hanging") as server:
            await server.close()


async def coroutine() -> None:
    """No lifespan."""


async def generator() -> AsyncIterator[None]:
    yield


@pytest.mark.parametrize(
    ("source", "fix"),
    [
        (coroutine, "must be decorated with @contextlib.asynccontextmanager"),
        (generator, "must be decorated with @contextlib.asynccontextmanager"),
        (5, "lifespan=5 is not an async context manager"),
        (lambda: 5, "returned 5, which is not an async context manager"),
    ],
)
async def test_an_invalid_lifespan_is_rejected_with_the_fix(source: Callable[[], Any], fix: str) -> None:
    with pytest.raises(TypeError, match=fix):
        await rpcfw.serve(lifespan=source).start()


@contextlib.asynccontextmanager
async def database() -> AsyncIterator[None]:
    yield


async def test_a_context_manager_that_works_once_is_named_when_a_second_server_has_it() -> None:
    opened = database()
    async with rpcfw.serve(Shop(), lifespan=opened):
        with pytest.raises(
            RuntimeError,
            match=r"database\(\) can only be entered once.* the function instead: `lifespan=database`",
        ):
            await rpcfw.serve(Shop(), lifespan=opened).start()


async def test_a_server_that_has_ended_does_not_start_again() -> None:
    shop = Shop()
    server = rpcfw.serve(shop, lifespan=shop)
    async with server:
        pass
    with pytest.raises(RuntimeError, match=r"has been shut down and .*; create a new server"):
        await server.start()
    assert shop.events == ["open", "closed"]


async def test_a_server_that_is_closed_while_its_lifespan_begins_does_not_listen() -> None:
    entering, go_on = asyncio.Event(), asyncio.Event()

    @contextlib.asynccontextmanager
    async def slow() -> AsyncIterator[None]:
        entering.set()
        await go_on.wait()
        yield

    server = rpcfw.serve(Shop(), lifespan=slow)
    starting = asyncio.create_task(server.start())
    await entering.wait()
    closing = asyncio.create_task(server.close())
    go_on.set()
    with pytest.raises(RuntimeError, match="has been shut down"):
        await starting
    await closing
    assert server.endpoints == ()


async def test_a_listen_error_is_reported_even_if_the_lifespan_then_fails() -> None:
    @contextlib.asynccontextmanager
    async def failing() -> AsyncIterator[None]:
        yield
        raise ValueError("the database is gone")

    async with rpcfw.serve(Shop()) as first:
        with pytest.raises(OSError, match="cannot listen"):
            await rpcfw.serve(Shop(), listen=first.endpoint, lifespan=failing).start()
