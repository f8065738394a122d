"""The shop on databases that are servers: the same statements as on SQLite, in each scheme."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from typing import Any

import pytest

import rpcfw
from examples.ports import free_url
from examples.transactions.contract import Coordinator
from examples.transactions.database import Database
from examples.transactions.shop.audit import audit
from examples.transactions.shop.contract import NotEnoughMoney, SoldOut
from examples.transactions.shop.customers import Told, identifies, order
from examples.transactions.shop.servers import QUICK, SHOPS, TABLES, open_database, serving
from examples.transactions.shop.tables import USERS
from tests.examples.transactions.database_servers import DatabaseServer

PIECES, CENTS = 100, 10_000


class RealShop:
    """The four servers, in this process, and their databases."""

    def __init__(self, urls: dict[str, str], databases: dict[str, Database]) -> None:
        self.urls = urls
        self.databases = databases

    async def check(self, orders: int) -> None:
        """All adds up, and there are so many orders."""
        async with rpcfw.connect(self.urls["coordinator"]) as client:
            while await client.stub(Coordinator).unfinished():
                await asyncio.sleep(0.01)
        loop = asyncio.get_running_loop()

        def read(name: str, query: str) -> list[tuple[Any, ...]]:
            reading = self.databases[name].transact(lambda tables: tables.rows(query))
            return asyncio.run_coroutine_threadsafe(reading, loop).result()

        for _ in range(1000):  # the last message may be on its way between two servers
            wrong = await asyncio.to_thread(audit, read, PIECES, CENTS)
            if not wrong:
                break
            await asyncio.sleep(0.01)
        assert wrong == []
        assert len(await asyncio.to_thread(read, "orders", "SELECT number FROM orders")) == orders


@contextlib.asynccontextmanager
async def shop_on(server: DatabaseServer) -> AsyncIterator[RealShop]:
    """The shop with its databases on a server."""
    urls = {name: free_url() for name in TABLES}
    async with contextlib.AsyncExitStack() as stack:
        databases = {}
        for name in TABLES:
            databases[name] = await open_database(name, server.new_url(), pieces=PIECES, cents=CENTS)
            stack.push_async_callback(databases[name].close)
        for name in TABLES:
            await stack.enter_async_context(serving(name, urls, databases[name]))
        yield RealShop(urls, databases)


@pytest.mark.slow_cases
async def test_the_shop_sells_in_each_scheme(server: DatabaseServer) -> None:
    async with shop_on(server) as shop:
        for each in SHOPS.values():
            async with rpcfw.connect(shop.urls["orders"]) as client:
                orders = client.stub(each.Orders)
                await orders.place_order("ada", "tea", 1)
                with pytest.raises(SoldOut):
                    await orders.place_order("ada", "tea", PIECES + 1)
                with pytest.raises(NotEnoughMoney):
                    await orders.place_order("ada", "coffee", 21)
        await shop.check(orders=len(SHOPS))


@pytest.mark.slow
async def test_orders_outlive_kills_of_their_databases(server: DatabaseServer) -> None:
    told, rng, is_open = Told(), random.Random(0), True

    async def shopping(url: str) -> None:
        shop = SHOPS["xa"]
        async with rpcfw.connect(url, middleware=[identifies(shop)], timeout_s=8.0, options=QUICK) as client:
            while is_open:
                await order(client.stub(shop.Orders), told, rng.choice(USERS), "tea", 1)

    async with shop_on(server) as shop:
        customers = [asyncio.create_task(shopping(shop.urls["orders"])) for _ in range(4)]
        for _ in range(5):
            enough = len(told.bought) + 5
            while len(told.bought) < enough:
                await asyncio.sleep(0.01)
            server.kill()
            await server.start()
        is_open = False
        await asyncio.gather(*customers)
        async with rpcfw.connect(shop.urls["coordinator"]) as coordinator:
            await told.ask(coordinator, coordinator)
        await shop.check(orders=len(told.bought))
