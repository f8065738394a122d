"""An agent lists the tools of a service and calls them over MCP."""

import asyncio
from decimal import Decimal

import httpx
import pydantic

import rpcfw
from rpcfw.mcp import Mcp, tool


class Offer(pydantic.BaseModel):
    display_name: str = pydantic.Field(alias="displayName")
    price: Decimal


@rpcfw.service
class Catalog:
    @tool(read_only=True)
    async def offer(self, sku: str) -> Offer:
        """Return the offer for a product."""
        if sku != "tea":
            raise rpcfw.RpcError(rpcfw.Code.NOT_FOUND, "only tea is sold")
        return Offer(displayName="Tea", price=Decimal("4.50"))

    async def internal(self) -> None:
        pass


async def main() -> None:
    headers = {"accept": "application/json, text/event-stream", "mcp-protocol-version": "2025-11-25"}
    async with rpcfw.serve(Catalog(), protocols=[Mcp()]) as server, httpx.AsyncClient(trust_env=False) as web:

        async def ask(method: str, **params: object) -> dict:
            request = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
            response = await web.post(f"http://127.0.0.1:{server.endpoint.port}/mcp", json=request, headers=headers)
            return response.json()["result"]

        (listed,) = (await ask("tools/list"))["tools"]
        assert (listed["name"], listed["description"]) == ("offer", "Return the offer for a product.")
        assert (listed["inputSchema"]["required"], listed["annotations"]["readOnlyHint"]) == (["sku"], True)
        result = await ask("tools/call", name="offer", arguments={"sku": "tea"})
        assert result["structuredContent"] == {"displayName": "Tea", "price": "4.50"}
        failed = await ask("tools/call", name="offer", arguments={"sku": "milk"})
        assert failed["isError"] and "only tea is sold" in failed["content"][0]["text"]


if __name__ == "__main__":
    asyncio.run(main())
