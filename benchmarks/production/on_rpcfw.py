"""The production call in rpcfw, with the built-in registry and default settings."""

import asyncio
import collections
import contextlib
from collections.abc import AsyncIterator, Sequence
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


def middleware() -> list[Any]:
    """Return the middleware of a server."""
    tokens = JwtTokens(
        workload.PUBLIC_KEY,
        algorithms=[workload.ALGORITHM],
        issuer=workload.ISSUER,
        audience=workload.AUDIENCE,
    )
    return [Login(tokens), count_usage]


@contextlib.asynccontextmanager
async def serving(observers: Sequence[rpcfw.Observer] = (), service: type = Shop) -> AsyncIterator[str]:
    """Run the registry and the servers, and yield the registry's URL. `observers` are added to the metrics."""
    metrics = PrometheusMetrics()
    async with contextlib.AsyncExitStack() as stack:
        registry = await stack.enter_async_context(naming.serve("tcp://127.0.0.1:0"))
        url = str(registry.endpoint).replace("tcp://", "rpcfw://")
        for _ in range(SERVERS):
            server = rpcfw.serve(service(), middleware=middleware(), observers=[metrics, *observers])
            await stack.enter_async_context(server)
            await stack.enter_async_context(rpcfw.register(server, url))
        yield url


@contextlib.asynccontextmanager
async def connected(
    address: str,
    token: str,
    timeout_s: float = TIMEOUT_S,
    observers: Sequence[rpcfw.Observer] = (),
    *,
    service: type = Shop,
    nodes: int = SERVERS,
    **options: Any,
) -> AsyncIterator[Any]:
    """Connect to the servers, and yield a stub. `options` go to `rpcfw.connect`."""
    async with rpcfw.connect(
        address,
        middleware=[BearerToken(token)],
        observers=[PrometheusMetrics(), *observers],
        timeout_s=timeout_s,
        **options,
    ) as client:
        await client.ready(service, nodes=nodes)
        yield client.stub(service)


@contextlib.asynccontextmanager
async def calling(address: str, token: str, **options: Any) -> AsyncIterator[PlaceOrder]:
    """Connect to the servers, and yield a function that makes one call. `options` go to `connected`."""
    async with connected(address, token, **options) as shop:

        def place_order() -> Any:
            return shop.place_order(Cart(items=ITEMS, note=NOTE))

        check_order(await place_order(), Order, ORDER_NUMBER)
        yield place_order


SUBJECT = ProductionSubject(serving, calling)
