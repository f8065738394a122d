"""A client's retries in combination with other middleware."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import Any

import pytest

import rpcfw
import rpcfw.blocking
from rpcfw import Call, Code, RpcError
from rpcfw.middleware import Failback, IdempotencyKeys, Retry, only_for
from rpcfw.transport import MemoryTransport
from tests.support.harness import QUIET
from tests.support.virtual_time import virtual_time


@rpcfw.service("tests.Hello")
class Hello:
    async def hello(self) -> str:
        return "hello"


class Busy:
    """Server middleware that refuses all calls, and counts them."""

    def __init__(self) -> None:
        self.calls = 0

    def __call__(self, handler: rpcfw.Handler) -> rpcfw.Handler:
        async def refuse(call: Call) -> Any:
            self.calls += 1
            raise RpcError(Code.UNAVAILABLE, "busy", executed=False)

        return refuse


class CallCounter:
    """Client middleware that counts calls."""

    def __init__(self) -> None:
        self.calls = 0

    def __call__(self, handler: rpcfw.Handler) -> rpcfw.Handler:
        async def count(call: Call) -> Any:
            self.calls += 1
            return await handler(call)

        return count


@contextlib.asynccontextmanager
async def busy_server() -> AsyncIterator[tuple[Busy, dict[str, MemoryTransport]]]:
    busy, transports = Busy(), {"mem": MemoryTransport()}
    async with rpcfw.serve(Hello(), listen="mem://x", middleware=[busy], limits=QUIET, transports=transports):
        yield busy, transports


def patient(handler: rpcfw.Handler) -> rpcfw.Handler:
    """A middleware made of others, as programs have them."""
    return Failback()(Retry(5)(handler))


@pytest.mark.parametrize(
    ("given", "attempts"),
    [
        ({}, 3),
        ({"middleware": None}, 3),
        ({"middleware": []}, 1),
        ({"middleware": [CallCounter()]}, 3),
        ({"middleware": [IdempotencyKeys()]}, 3),
        ({"middleware": [CallCounter(), Retry(2)]}, 2),
        ({"middleware": [patient]}, 5),
        ({"retry": None}, 1),
        ({"retry": None, "middleware": [CallCounter()]}, 1),
        ({"retry": None, "middleware": [Retry(2)]}, 2),
        ({"retry": Retry(4)}, 4),
        ({"retry": Retry(4), "middleware": [IdempotencyKeys(), CallCounter()]}, 4),
        ({"retry": Retry(4), "middleware": []}, 4),
        ({"retry": Retry(per_method={"tests.Hello": 2, "tests.Hello.bye": 5})}, 2),
        ({"retry": None, "middleware": [only_for(Hello, Retry(2))]}, 2),
    ],
)
@virtual_time
async def test_adding_middleware_keeps_the_default_retries(given: dict[str, Any], attempts: int) -> None:
    async with busy_server() as (busy, transports):
        async with rpcfw.connect("mem://x", transports=transports, **given) as client:
            with pytest.raises(RpcError, match="busy"):
                await client.stub(Hello).hello()
        assert busy.calls == attempts


@virtual_time
async def test_middleware_sees_a_call_once_however_often_it_is_made() -> None:
    seen = CallCounter()
    async with busy_server() as (busy, transports):
        async with rpcfw.connect("mem://x", transports=transports, middleware=[seen]) as client:
            with pytest.raises(RpcError, match="busy"):
                await client.stub(Hello).hello()
        assert (seen.calls, busy.calls) == (1, 3)


@pytest.mark.parametrize("middleware", [[Retry()], [patient]])
def test_retries_in_two_places_are_rejected(middleware: list[rpcfw.Middleware]) -> None:
    with pytest.raises(ValueError, match=r"Retry was passed in both the retry and middleware arguments"):
        rpcfw.connect("mem://x", retry=Retry(), middleware=middleware)


def test_scoped_retries_keep_the_default_for_other_calls() -> None:
    with pytest.raises(
        ValueError,
        match=r'use retry=Retry\(per_method={"shop.Orders": 5}\)\. To disable .* also pass retry=None',
    ):
        rpcfw.connect("mem://x", middleware=[only_for(Hello, Retry(5))])


def test_a_number_in_place_of_a_retry_is_rejected_with_the_fix() -> None:
    with pytest.raises(TypeError, match=r"retry=5 is not an instance of Retry; use Retry\(5\)"):
        rpcfw.blocking.connect("mem://x", retry=5)  # type: ignore[arg-type]
