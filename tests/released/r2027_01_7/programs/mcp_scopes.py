"""An access rule must name each scope of `Mcp`, unless the scope is optional."""

import asyncio

import rpcfw
from rpcfw.auth import JwtTokens, Login, requires
from rpcfw.mcp import Mcp, tool

URL = "https://shop.example/mcp"


@rpcfw.service
@requires()
class Orders:
    @tool(read_only=True)
    @requires("orders:read")
    async def orders(self) -> list[str]:
        return []


async def starts(mcp: Mcp) -> bool:
    tokens = JwtTokens("s" * 32, algorithms=["HS256"], issuer="https://login.shop.example", audience=URL, roles="scope")
    try:
        async with rpcfw.serve(Orders(), middleware=[Login(tokens)], protocols=[mcp]):
            return True
    except ValueError as error:
        assert "orders:audit" in str(error)
        return False


async def main() -> None:
    assert await starts(Mcp(url=URL, scopes=["orders:read"], optional_scopes=["orders:audit"]))
    assert not await starts(Mcp(url=URL, scopes=["orders:read", "orders:audit"]))


if __name__ == "__main__":
    asyncio.run(main())
