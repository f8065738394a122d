"""Middleware is stacked when a client or server is made."""

import asyncio
from collections.abc import AsyncIterator

import pytest

import rpcfw
import rpcfw.blocking
from rpcfw._core.call import chain
from rpcfw.testing.memory import in_memory


def forgetful(handler):
    async def checked(call):
        return await handler(call)


def test_a_middleware_without_its_return_is_reported_by_name():
    @rpcfw.service
    class Greeter:
        async def hello(self) -> str:
            return "hello"

    with pytest.raises(
        TypeError, match=r"the middleware forgetful returned None, not a handler; .* `return`"
    ):
        rpcfw.serve(Greeter(), middleware=[forgetful])


@rpcfw.service("tests.Numbers")
class Numbers:
    async def one(self) -> int:
        return 1

    async def maybe(self, there: bool) -> int | None:
        return 1 if there else None

    async def nothing(self) -> None:
        pass

    async def stream(self) -> AsyncIterator[int]:
        yield 1


seen: list[str] = []


def lossy(handler: rpcfw.Handler) -> rpcfw.Handler:
    async def logged(call: rpcfw.Call) -> None:
        try:
            await handler(call)
        finally:
            seen.append(call.method.path)

    return logged


def healthy(handler: rpcfw.Handler) -> rpcfw.Handler:
    async def timed(call: rpcfw.Call) -> object:
        async with asyncio.timeout(5):
            return await handler(call)

    return timed


def raising(handler: rpcfw.Handler) -> rpcfw.Handler:
    async def refuse(call: rpcfw.Call) -> object:
        raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "no")

    return refuse


async def test_a_middleware_that_gives_no_result_back_is_reported_at_the_first_call():
    async with in_memory(Numbers(), client_middleware=[lossy]) as client:
        numbers = client.stub(Numbers)
        assert await numbers.nothing() is None
        assert await numbers.maybe(there=False) is None
        for call in (numbers.one(), numbers.maybe(there=True), anext(numbers.stream())):
            with pytest.raises(
                TypeError, match=r"the middleware lossy does not return the result; use `return await"
            ):
                await call


async def test_a_server_also_reports_a_missing_return():
    async with in_memory(Numbers(), middleware=[lossy]) as client:
        await client.stub(Numbers).nothing()
        with pytest.raises(rpcfw.RpcError, match="the middleware lossy does not return the result"):
            await client.stub(Numbers).one()


def test_a_plain_function_that_returns_nothing_is_reported_when_it_is_built():
    def plain(handler):
        def logged(call):
            handler(call)

        return logged

    with pytest.raises(TypeError, match=r"plain does not return the result; use `return handler\(call\)`"):
        rpcfw.connect("mem://x", middleware=[plain])


def test_valid_middleware_is_left_unchanged():
    async def bottom(call):
        return 1

    for middleware in (healthy, raising):
        assert chain([middleware], bottom).__name__ in ("timed", "refuse")


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (
            lambda: rpcfw.connect("mem://x", timeout=5),
            r"connect\(\) got an unexpected keyword argument 'timeout'; did you mean timeout_s=5",
        ),
        (lambda: rpcfw.blocking.connect("mem://x", balancers=None), "did you mean balancer=None"),
        (lambda: rpcfw.serve(Numbers(), middlewares=[]), r"did you mean middleware=\[\]"),
        (lambda: rpcfw.serve(Numbers(), port=7000), "argument 'port'; valid arguments are listen, "),
        (lambda: rpcfw.serve(Numbers(), listen=7000), 'use listen="tcp://127.0.0.1:7000"'),
        (lambda: rpcfw.with_options(None, timeout=5), "did you mean timeout_s=5"),
    ],
)
def test_a_wrong_name_is_reported_with_the_right_one(make, words):
    with pytest.raises(TypeError, match=words):
        make()
