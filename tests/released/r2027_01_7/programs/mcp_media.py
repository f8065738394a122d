"""An MCP tool with a title and hints returns text and an image."""

import asyncio

import httpx

import rpcfw
from rpcfw.mcp import Mcp, Media, tool


@rpcfw.service
class Reports:
    @tool(title="Sales", description="Plot the sales.", idempotent=True, open_world=False)
    async def sales(self) -> list[str | Media]:
        return ["By day:", Media(b"\x00\xff", "image/png")]


async def main() -> None:
    headers = {"accept": "application/json, text/event-stream", "mcp-protocol-version": "2025-11-25"}
    async with (
        rpcfw.serve(Reports(), protocols=[Mcp()]) as server,
        httpx.AsyncClient(headers=headers, trust_env=False, verify=False, timeout=60) as web,
    ):

        async def ask(method: str, **params: object) -> dict:
            request = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
            response = await web.post(f"http://127.0.0.1:{server.endpoint.port}/mcp", json=request)
            return response.json()["result"]

        (listed,) = (await ask("tools/list"))["tools"]
        assert (listed["title"], listed["description"]) == ("Sales", "Plot the sales.")
        assert (listed["annotations"]["idempotentHint"], listed["annotations"]["openWorldHint"]) == (True, False)
        text, image = (await ask("tools/call", name="sales", arguments={}))["content"]
        assert (text["text"], image["type"], image["data"], image["mimeType"]) == ("By day:", "image", "AP8=", "image/png")


if __name__ == "__main__":
    asyncio.run(main())
