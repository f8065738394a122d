"""`rpcfw call`, `describe` and `services` accept the URL of a named server, and `services` lists the bound names."""

import asyncio
import json
import subprocess
import sys

import rpcfw
from rpcfw import naming


@rpcfw.service("shop.Stock")
class Stock:
    async def left(self, sku: str) -> int:
        return len(sku)


async def run(*arguments: str, stderr: int | None = None) -> str:
    command = [sys.executable, "-m", "rpcfw", *arguments]
    return await asyncio.to_thread(subprocess.check_output, command, stderr=stderr, text=True)


async def main() -> None:
    async with naming.serve("tcp://127.0.0.1:0") as registry, rpcfw.serve(Stock()) as server:
        url = f"rpcfw://127.0.0.1:{registry.endpoint.port}"
        name = f"{url}/warehouse-east"
        async with naming.bind(name, server):
            assert json.loads(await run("call", "shop.Stock.left", "sku=tea", "--json", "-e", name)) == 3
            assert "async def left" in await run("describe", "shop.Stock", "-e", name)
            assert "shop.Stock" in await run("services", "--registry", name)
            assert "warehouse-east" in await run("services", "--registry", url, stderr=subprocess.STDOUT)


if __name__ == "__main__":
    asyncio.run(main())
