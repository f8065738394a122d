"""A public HTTP API with FastAPI's parameter markers and error format, behind a trusted proxy."""

import asyncio
from typing import Annotated

import fastapi
import httpx

import rpcfw
import rpcfw.http
from rpcfw.http import Http


@rpcfw.service
class Shop:
    @rpcfw.http.get("/products")
    async def products(self, limit: Annotated[int, fastapi.Query(le=10, alias="pageSize")] = 2) -> list[int]:
        return [*range(limit)]

    @rpcfw.http.get("/caller")
    async def caller(self) -> str:
        return rpcfw.current_call().peer


@rpcfw.service
class Internal:
    @rpcfw.http.get("/secret")
    async def secret(self) -> str:
        return "tea"


async def main() -> None:
    http = Http(
        expose=[Shop],
        rest_only=True,
        errors=rpcfw.http.fastapi_errors,
        trusted_proxies=["127.0.0.1"],
        cors_origins=["https://*.shop.example"],
        cors_credentials=True,
    )
    async with (
        rpcfw.serve(Shop(), Internal(), protocols=[http]),
        httpx.AsyncClient(base_url=http.endpoints[0], trust_env=False) as web,
    ):
        response = await web.get("/products?pageSize=3", headers={"origin": "https://www.shop.example"})
        assert (response.json(), response.headers["access-control-allow-credentials"]) == ([0, 1, 2], "true")
        response = await web.get("/products?pageSize=11")
        assert (response.status_code, response.json()["detail"][0]["loc"]) == (422, ["query", "pageSize"])
        assert "192.0.2.7" in (await web.get("/caller", headers={"x-forwarded-for": "192.0.2.7"})).json()
        assert (await web.get("/secret")).status_code == 404
        assert (await web.post("/Shop/products", json={})).status_code == 404


if __name__ == "__main__":
    asyncio.run(main())
