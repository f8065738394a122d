"""The production call in rpcfw, with the built-in registry and default settings."""

from __future__ import annotations

import asyncio
import collections
import contextlib
from collections.abc import AsyncIterator, Awaitable
from typing import Any

import rpcfw
from benchmarks.peers.contents import ORDER_NUMBER, check_order
from benchmarks.production import workload
from benchmarks.production.subject import PlaceOrder, ProductionSubject
from benchmarks.production.workload import ITEMS, NOTE, SERVERS, TIMEOUT_S, Cart, Order
from rpcfw import naming
from rpcfw.auth import BearerToken, JwtTokens, Login
from rpcfw.telemetry import PrometheusMetrics

USAGE: collections.Counter[str] = collections.Counter()


def count_usage(handler: rpcfw.Handler) -> rpcfw.Handler:
    """Count the completed calls of each user."""

    async def handle(call: rpcfw.Call) -> Any:
        try:
            return await handler(call)
        finally:
            USAGE[call.principal.name] += 1

    return handle


async def get_user(call: rpcfw.Call) -> str:
    """Return the caller's name."""
    return call.principal.name


@rpcfw.service("bench.Shop")
class Shop:
    """The service under measurement."""

    async def place_order(self, cart: Cart, user: str = rpcfw.Depends(get_user)) -> Order:
        await asyncio.sleep(0)
        return Order(id=ORDER_NUMBER, user=user, items=cart.items, note=cart.note)


@contextlib.asynccontextmanager
async def serving() -> AsyncIterator[str]:
    """Run the registry and the servers, and yield the registry's URL."""
    metrics = PrometheusMetrics()
    async with contextlib.AsyncExitStack() as stack:
        registry = await stack.enter_async_context(naming.serve("tcp://127.0.0.1:0"))
        url = str(registry.endpoint).replace("tcp://", "rpcfw://")
        for _ in range(SERVERS):
            tokens = JwtTokens(
                workload.PUBLIC_KEY,
                algorithms=[workload.ALGORITHM],
                issuer=workload.ISSUER,
                audience=workload.AUDIENCE,
            )
            server = rpcfw.serve(Shop(), middleware=[Login(tokens), count_usage], observers=[metrics])
            await stack.enter_async_context(server)
            await stack.enter_async_context(rpcfw.register(server, url))
        yield url


@contextlib.asynccontextmanager
async def calling(
    address: str, token: str, timeout_s: float = TIMEOUT_S, **options: Any
) -> AsyncIterator[PlaceOrder]:
    """Connect to the servers, and yield a function that makes one call. `options` go to `rpcfw.connect`."""
    async with rpcfw.connect(
        address,
        middleware=[BearerToken(token)],
        observers=[PrometheusMetrics()],
        timeout_s=timeout_s,
        **options,
    ) as client:
        await client.ready(Shop, nodes=SERVERS)
        shop = client.stub(Shop)

        def place_order() -> Awaitable[Order]:
            return shop.place_order(Cart(items=ITEMS, note=NOTE))

        check_order(await place_order(), Order, ORDER_NUMBER)
        yield place_order


SUBJECT = ProductionSubject(serving, calling)
