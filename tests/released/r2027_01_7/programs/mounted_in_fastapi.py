"""A service with a REST route, mounted in FastAPI."""

import asyncio

import httpx
from fastapi import FastAPI

import rpcfw
import rpcfw.http


class NoSuchOrder(rpcfw.ServiceError, code=rpcfw.Code.NOT_FOUND, reason="NO_ORDER", http_status=410):
    number: int


@rpcfw.service
class Orders:
    @rpcfw.http.get("/orders/{number}")
    @rpcfw.method(raises=[NoSuchOrder])
    async def get(self, number: int) -> str:
        if number != 7:
            raise NoSuchOrder(number)
        return "tea"


async def main() -> None:
    rpc = rpcfw.http.asgi(Orders())
    app = FastAPI(lifespan=rpc.lifespan)
    app.mount("/rpc", rpc)
    async with rpc.lifespan(), httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as web:
        assert (await web.post("/rpc/Orders/get", json={"number": 7})).json() == "tea"
        response = await web.get("/rpc/orders/8")
        assert (response.status_code, response.json()["reason"]) == (410, "NO_ORDER")
    assert "/orders/{number}" in rpcfw.http.openapi(Orders)["paths"]


if __name__ == "__main__":
    asyncio.run(main())
