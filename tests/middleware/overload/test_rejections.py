"""A refusal by a middleware arrives as one: the handler surely never ran, so the call goes elsewhere, and only then."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest

import rpcfw
from rpcfw import Call, Code, Handler, Middleware, Origin, RpcError
from rpcfw.limiter import Gradient
from rpcfw.middleware import Retry
from rpcfw.middleware.adaptive import AdaptiveLimit
from rpcfw.middleware.bulkhead import Bulkhead
from rpcfw.middleware.concurrency import ConcurrencyLimit
from rpcfw.middleware.rate import RateLimit
from tests.middleware.overload.shop import LimitedServer, Shop, first_of
from tests.support.harness import until
from tests.support.virtual_time import virtual_time


@pytest.mark.parametrize(
    "make",
    [
        lambda: ConcurrencyLimit(1),
        lambda: Bulkhead(2),
        lambda: AdaptiveLimit(Gradient(1, max_limit=1)),
        lambda: RateLimit(0.5, 1),
    ],
    ids=["concurrency", "bulkhead", "adaptive", "rate"],
)
def test_a_rejected_call_is_retried_on_another_server(make: Any) -> None:
    @virtual_time
    async def scenario() -> None:
        async with LimitedServer(make()) as setup:
            other = Shop()
            second = await setup.harness.serve(other)
            client = setup.harness.connect(
                setup.harness.servers[0],
                second,
                middleware=[Retry(attempts=3, max_wait_s=3.0, rng=random.Random(3))],
            )
            tasks = await setup.fill(1)
            shop = client.stub(Shop)
            for number in range(6):
                assert await shop.work(0.0, str(number)) == str(number)
            for _ in range(4):
                assert await first_of(shop.count(1)) == 1
            assert len(other.began) >= 6  # round robin gave half of them to the full one first
            setup.service.gate.set()
            await asyncio.gather(*tasks)

    scenario()


def test_an_error_that_a_handler_passes_on_does_not_count_as_a_rejection() -> None:
    @virtual_time
    async def scenario() -> None:
        async with LimitedServer(ConcurrencyLimit(5)) as setup:
            with pytest.raises(RpcError, match="the one below is full") as failed:
                await setup.shop.downstream()
            assert failed.value.executed is True
        async with LimitedServer() as setup:
            with pytest.raises(RpcError, match="the one below is full") as failed:
                await setup.shop.downstream()
            assert failed.value.executed is True

    scenario()


def refuse_after(handler: Handler) -> Handler:
    async def refusing(call: Call) -> Any:
        await handler(call)
        raise RpcError(Code.RESOURCE_EXHAUSTED, "too late", executed=False)

    return refusing


def refuse_before(handler: Handler) -> Handler:
    async def refusing(call: Call) -> Any:
        raise RpcError(Code.UNAUTHENTICATED, "who are you", {"realm": "shop"}, executed=False)

    return refusing


def refuse_without_a_word(handler: Handler) -> Handler:
    async def refusing(call: Call) -> Any:
        raise RpcError(Code.PERMISSION_DENIED, "not you", {"realm": "shop"})

    return refusing


def answer_in_its_place(handler: Handler) -> Handler:
    async def answering(call: Call) -> Any:
        raise RpcError(Code.NOT_FOUND, "it is sold", executed=True)

    return answering


def ask_another_server(handler: Handler) -> Handler:
    async def asking(call: Call) -> Any:
        raise RpcError(Code.UNAVAILABLE, "the connection was lost", origin=Origin.CONNECTION)

    return asking


@pytest.mark.parametrize(
    ("middleware", "executed"),
    [
        (refuse_after, True),
        (refuse_before, False),
        (refuse_without_a_word, False),
        (answer_in_its_place, True),
        (ask_another_server, True),
    ],
)
def test_a_middleware_error_is_unexecuted_only_if_it_rejects_before_the_handler(
    middleware: Middleware, *, executed: bool
) -> None:
    @virtual_time
    async def scenario() -> None:
        async with LimitedServer(middleware) as setup:
            with pytest.raises(RpcError) as failed:
                await setup.shop.work(0.0)
            assert failed.value.executed is executed
            if not executed:
                assert failed.value.details == {"realm": "shop"}
            await until(lambda: setup.harness.servers[0].running == 0)

    scenario()


@virtual_time
async def test_reply_metadata_of_a_rejection_arrive() -> None:
    def tell(handler: Handler) -> Handler:
        async def telling(call: Call) -> Any:
            rpcfw.set_reply_metadata({"limit": "7"})
            raise RpcError(Code.RESOURCE_EXHAUSTED, "full", executed=False)

        return telling

    async with LimitedServer(tell) as setup:
        got: dict[str, str | bytes] = {}
        with pytest.raises(RpcError, match="full") as refused:
            await rpcfw.with_options(setup.shop, reply_metadata=got).work(0.0)
        assert (refused.value.executed, got) == (False, {"limit": "7"})
