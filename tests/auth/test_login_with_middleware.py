"""Authentication combined with the idempotency cache, observers and other protocols."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import pytest

import rpcfw
from rpcfw._core.observers.observer import Side
from rpcfw.auth import BearerToken, Login
from rpcfw.middleware import IdempotencyCache, MemoryIdempotencyStore, only_for
from tests.auth.shop import ADA, BOB, Orders, static_login


@rpcfw.service("shop.Cards")
class Cards:
    def __init__(self) -> None:
        self.runs = 0

    async def number(self) -> str:
        self.runs += 1
        return f"the card of {rpcfw.current_call().principal.name}"

    async def charge(self) -> None:
        self.runs += 1
        raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "the bank is closed", executed=False)


def with_key(client: rpcfw.Client, key: str) -> Cards:
    return rpcfw.with_options(client.stub(Cards), metadata={":key": key})


async def test_a_cached_result_is_only_replayed_to_the_user_who_made_the_call():
    cards = Cards()
    async with (
        rpcfw.serve(
            cards, middleware=[static_login(), IdempotencyCache(store=MemoryIdempotencyStore())]
        ) as server,
        rpcfw.connect(server.endpoint, middleware=[BearerToken(ADA)]) as ada,
        rpcfw.connect(server.endpoint, middleware=[BearerToken(BOB)]) as bob,
    ):
        told = [await with_key(client, "order-7").number() for client in (ada, bob, ada, bob)]
    assert told == ["the card of ada", "the card of bob"] * 2
    assert cards.runs == 2


def test_the_idempotency_cache_must_follow_authentication():
    for middleware in (
        [IdempotencyCache(), static_login()],
        [IdempotencyCache(), only_for(Cards, static_login())],
    ):
        with pytest.raises(
            ValueError,
            match=r"IdempotencyCache must come after Login in .* use \[Login\(...\), IdempotencyCache\(\)\]",
        ):
            rpcfw.serve(Cards(), middleware=middleware)


async def test_a_replayed_handler_failure_is_not_reported_as_unexecuted():
    cards = Cards()
    async with (
        rpcfw.serve(
            cards, middleware=[static_login(), IdempotencyCache(store=MemoryIdempotencyStore())]
        ) as server,
        rpcfw.connect(server.endpoint, middleware=[BearerToken(ADA)], retry=None) as ada,
    ):
        for _ in range(2):
            with pytest.raises(rpcfw.RpcError, match="the bank is closed") as caught:
                await with_key(ada, "order-7").charge()
            assert caught.value.executed
    assert cards.runs == 1


class Refusals(rpcfw.Observer):
    sides = (Side.SERVER,)

    def __init__(self) -> None:
        self.told: list[tuple[str, str]] = []

    def refuse(self, refused: rpcfw.RefusedRequest) -> None:
        self.told.append((refused.path, refused.code.name))


class Answer(rpcfw.ServerContext):
    told: asyncio.Future[Any]

    def fail(self, method: rpcfw.ServedMethod | None, error: Exception, *, refused: bool) -> None:
        assert isinstance(error, rpcfw.RpcError)
        assert refused
        self.told.set_result(error.code.name)


class Direct:
    """A protocol whose requests are made by the test."""

    endpoints = ()

    async def start(self, dispatcher: rpcfw.Dispatcher) -> None:
        self.dispatcher = dispatcher

    async def drain(self) -> None: ...

    async def close(self) -> None: ...

    async def ask(self, path: str, metadata: Any, **arguments: Any) -> Any:
        told = asyncio.get_running_loop().create_future()
        self.dispatcher.dispatch(
            Answer(told), path, lambda method: method.arguments(arguments), metadata=metadata
        )
        return await told


@contextlib.asynccontextmanager
async def direct(login: Login) -> Any:
    refusals, protocol = Refusals(), Direct()
    async with rpcfw.serve(Orders(), middleware=[login], observers=[refusals], protocols=[protocol]):
        yield protocol, refusals.told


async def test_observers_and_the_caller_see_the_same_code_for_a_rejected_request():
    async with direct(static_login()) as (protocol, heard):
        for metadata, code in (
            ({}, "UNAUTHENTICATED"),
            ({"authorization": f"Bearer {BOB}"}, "UNIMPLEMENTED"),
        ):
            assert await protocol.ask("shop.Orders/gone", metadata) == code
            assert heard.pop() == ("shop.Orders/gone", code)
            assert heard == []


async def test_a_rejected_request_is_answered_when_the_check_of_its_caller_is_cancelled():
    asked = asyncio.Event()

    async def forever(token: str) -> rpcfw.auth.Principal:
        asked.set()
        await asyncio.Event().wait()
        raise AssertionError

    async with direct(Login(forever)) as (protocol, heard):
        before = asyncio.all_tasks()
        call = asyncio.create_task(protocol.ask("shop.Orders/gone", {"authorization": f"Bearer {BOB}"}))
        await asked.wait()
        for task in asyncio.all_tasks() - before - {call}:
            task.cancel()
        assert await call == "CANCELLED"
    assert heard == [("shop.Orders/gone", "CANCELLED")]
