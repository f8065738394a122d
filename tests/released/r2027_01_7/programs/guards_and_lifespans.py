"""A guard, a provider that takes an argument of the call, a readiness check, and a list of lifespans."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import rpcfw
from rpcfw.auth import BearerToken, Login, StaticTokens
from rpcfw.middleware import RateLimit

ORDERS = {7: ("ada", "tea")}
events = []


async def owns_order(order_id: int, call: rpcfw.Call) -> bool:
    return ORDERS[order_id][0] == call.principal.name


async def product_of(order_id: int) -> str:
    return ORDERS[order_id][1]


@rpcfw.service
class Orders:
    @rpcfw.guard(owns_order)
    async def show(self, order_id: int, product: str = rpcfw.Depends(product_of)) -> str:
        return product


@contextlib.asynccontextmanager
async def resource(name: str) -> AsyncIterator[None]:
    events.append(f"open {name}")
    yield
    events.append(f"close {name}")


async def database() -> bool:
    return False


async def main() -> None:
    login = Login(StaticTokens({name: rpcfw.Principal(name) for name in ("ada", "bob")}))
    middleware = [login, RateLimit(0.001, burst=1, per_user=True)]
    lifespans, outcomes = [resource("pool"), resource("cache")], []
    async with rpcfw.serve(Orders(), middleware=middleware, lifespan=lifespans) as server:
        for user in ("ada", "ada", "bob"):
            async with rpcfw.connect(server.endpoint, middleware=[BearerToken(user)], retry=None) as client:
                try:
                    outcomes.append(await client.stub(Orders).show(7))
                except rpcfw.RpcError as error:
                    outcomes.append(error.code.name)
    assert outcomes == ["tea", "RESOURCE_EXHAUSTED", "PERMISSION_DENIED"]
    assert events == ["open pool", "open cache", "close cache", "close pool"]
    async with rpcfw.serve(Orders(), readiness=[database]) as server:
        assert server.health.status().name == "NOT_SERVING"


if __name__ == "__main__":
    asyncio.run(main())
