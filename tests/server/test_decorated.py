"""Methods under decorators, partials and callable objects work as without, and where they would run without."""

from __future__ import annotations

import functools
import threading
from collections.abc import AsyncIterator
from typing import Any, Protocol

import pytest

import rpcfw
from tests.server.computing import Computing, logged
from tests.support.harness import QUIET


def unnamed(function: Any) -> Any:
    """Wrap a function without preserving its metadata."""

    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return wrapper


def here() -> str:
    return "thread" if threading.current_thread().name.startswith("rpcfw-handler") else "loop"


class Doubled:
    """A callable object."""

    def __init__(self, function: Any) -> None:
        self.function = function

    def __call__(self, number: int) -> Any:
        return self.function(None, number)


class AwaitedDoubled(Doubled):
    async def __call__(self, number: int) -> Any:
        return await self.function(None, number)


async def run_on_loop(self: Any, number: int) -> tuple[str, int]:
    return here(), number


def run_in_thread(self: Any, number: int) -> tuple[str, int]:
    return here(), number


@rpcfw.service("tests.Decorated")
class Decorated:
    @logged
    async def wrapped(self, number: int) -> tuple[str, int]:
        return here(), number

    @rpcfw.idempotent
    @logged
    @logged
    async def twice(self, *, number: int) -> tuple[str, int]:
        return here(), number

    @logged
    def blocking(self, number: int) -> tuple[str, int]:
        return here(), number

    @logged
    async def out(self, number: int) -> AsyncIterator[int]:
        yield number

    @logged
    async def into(self, numbers: AsyncIterator[int]) -> int:
        return sum([number async for number in numbers])

    @rpcfw.method()
    @functools.cache  # noqa: B019  # one object, for one test
    def cached(self, number: int) -> tuple[str, int]:
        return here(), number


@rpcfw.service("tests.Number")
class Number(Protocol):
    async def get(self, number: int) -> tuple[str, int]: ...


def implementation(get: Any) -> Any:
    return type("Implementation", (Number,), {"get": get})()


def with_attribute(get: Any) -> Any:
    made = implementation(run_on_loop)
    made.get = get
    return made


async def numbers(*values: int) -> AsyncIterator[int]:
    for value in values:
        yield value


async def test_a_method_under_a_plain_decorator_works_and_runs_where_it_would_without() -> None:
    async with (
        rpcfw.serve(Decorated(), limits=QUIET) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        stub: Any = client.stub(Decorated)
        assert await stub.wrapped(1) == ("loop", 1)
        assert await stub.twice(number=2) == ("loop", 2)
        assert await stub.blocking(3) == ("thread", 3)
        assert [number async for number in stub.out(4)] == [4]
        assert await stub.into(numbers(2, 3)) == 5
        assert await stub.cached(6) == ("thread", 6)


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("made", "where"),
    [
        (implementation(functools.partialmethod(run_on_loop)), "loop"),
        (implementation(functools.partialmethod(run_in_thread)), "thread"),
        (with_attribute(functools.partial(run_on_loop, None)), "loop"),
        (with_attribute(functools.partial(run_in_thread, None)), "thread"),
        (with_attribute(AwaitedDoubled(run_on_loop)), "loop"),
        (with_attribute(Doubled(run_on_loop)), "loop"),
        (with_attribute(Doubled(run_in_thread)), "thread"),
        (implementation(unnamed(run_on_loop)), "loop"),
        (implementation(unnamed(run_in_thread)), "thread"),
    ],
)
async def test_a_method_can_be_implemented_by_any_callable(made: Any, where: str) -> None:
    async with rpcfw.serve(made, limits=QUIET) as server, rpcfw.connect(server.endpoint) as client:
        stub: Any = client.stub(Number)  # type: ignore[type-abstract,unused-ignore]
        assert await stub.get(7) == (where, 7)


@pytest.mark.slow
async def test_a_decorated_coroutine_function_runs_in_another_process_too() -> None:
    async with rpcfw.serve(Computing(), limits=QUIET) as server, rpcfw.connect(server.endpoint) as client:
        stub: Any = client.stub(Computing)
        assert await rpcfw.with_options(stub, timeout_s=30).decorated(1) == 2
