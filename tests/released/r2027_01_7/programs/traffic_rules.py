"""Clients and servers follow the rules file that `rpcfw rules set` wrote."""

import asyncio
import pathlib

import rpcfw
from rpcfw.config import TrafficRules

RULES = pathlib.Path(__file__).parents[1] / "stored" / "rules.toml"


@rpcfw.service("shop.Stock")
class Stock:
    def __init__(self, name: str) -> None:
        self.name = name

    async def count(self) -> str:
        return self.name

    async def audit(self) -> None:
        pass


async def main() -> None:
    rules = TrafficRules(str(RULES))
    async with (
        rpcfw.serve(Stock("canary"), middleware=[rules]) as canary,
        rpcfw.serve(Stock("eu"), middleware=[rules]) as eu,
        rpcfw.serve(Stock("blue"), middleware=[rules]) as blue,
    ):
        urls = f"{canary.endpoint}?tag=canary", f"{eu.endpoint}?zone=eu", f"{blue.endpoint}?lane=blue"
        async with rpcfw.connect(*urls, rules=rules) as client:
            for metadata, name in (({}, "canary"), ({"tenant": "acme"}, "eu"), ({"lane": "blue"}, "blue")):
                stock = rpcfw.with_options(client.stub(Stock), metadata=metadata)
                assert [await stock.count() for _ in range(3)] == [name] * 3
        async with rpcfw.connect(eu.endpoint, retry=None) as client:
            outcomes = await asyncio.gather(*(client.stub(Stock).audit() for _ in range(3)), return_exceptions=True)
            assert [error.code for error in outcomes if error] == [rpcfw.Code.RESOURCE_EXHAUSTED]


if __name__ == "__main__":
    asyncio.run(main())
