"""The catalog: products in SQLite."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from pathlib import Path

import rpcfw
from examples.shop.contract import Catalog, Product, UnknownProduct
from examples.shop.database import opened
from examples.shop.products import products
from examples.shop.tokens import authentication

POLL_S = 0.2


class CatalogService(Catalog):
    """Serves the products in the database at `path`. Missing products from `assortment` are added on startup."""

    def __init__(self, path: Path, assortment: Iterable[Product]) -> None:
        self._path = path
        rows = [(product.sku, product.name, product.price_cents) for product in assortment]
        with opened(path) as database:
            database.execute(
                "CREATE TABLE IF NOT EXISTS products (sku TEXT PRIMARY KEY, name TEXT, price_cents INTEGER)"
            )
            database.executemany("INSERT OR IGNORE INTO products VALUES (?, ?, ?)", rows)

    @rpcfw.in_thread
    def search(self, text: str, limit: int = 20) -> list[Product]:
        words = text.lower().split()
        condition = " AND ".join(["instr(name, ?)"] * len(words)) or "true"
        with opened(self._path) as database:
            rows = database.execute(
                f"SELECT sku, name, price_cents FROM products WHERE {condition} ORDER BY price_cents LIMIT ?",
                [*words, limit],
            )
            return [Product(*row) for row in rows]

    @rpcfw.in_thread
    def product(self, sku: str) -> Product:
        with opened(self._path) as database:
            rows = database.execute("SELECT sku, name, price_cents FROM products WHERE sku = ?", [sku])
            for row in rows:
                return Product(*row)
        raise UnknownProduct(sku)

    @rpcfw.in_thread
    def set_price(self, sku: str, price_cents: int) -> Product:
        with opened(self._path) as database:
            rows = database.execute(
                "UPDATE products SET price_cents = ? WHERE sku = ? RETURNING sku, name, price_cents",
                [price_cents, sku],
            )
            for row in rows:
                return Product(*row)
        raise UnknownProduct(sku)

    async def watch_price(self, sku: str, limit: int = 100) -> AsyncIterator[int]:
        sent_cents = None
        for _ in range(limit):
            # Poll the database, because another worker may change the price.
            while (price_cents := (await self.product(sku)).price_cents) == sent_cents:  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
            yield price_cents
            sent_cents = price_cents

    async def upload(self, products: AsyncIterator[Product]) -> int:
        count = 0
        async for product in products:
            await asyncio.to_thread(self._store, product)
            count += 1
        return count

    def _store(self, product: Product) -> None:
        with opened(self._path) as database:
            row = [product.sku, product.name, product.price_cents]
            database.execute("INSERT OR REPLACE INTO products VALUES (?, ?, ?)", row)


def create() -> rpcfw.Server:
    """Add authentication to the service."""
    return rpcfw.serve(CatalogService(Path("catalog.db"), products()), middleware=[authentication()])
