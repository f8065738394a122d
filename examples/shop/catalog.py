"""The catalog: products in SQLite."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import rpcfw
from examples.shop.contract import Catalog, Product, UnknownProduct
from examples.shop.database import opened
from examples.shop.deployment import ServiceSettings, serve
from examples.shop.products import products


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


def create() -> rpcfw.Server:
    """Create the server for ``rpcfw run examples.shop.catalog:create``."""
    settings = ServiceSettings.from_environment()
    return serve("catalog", CatalogService(settings.folder / "catalog.db", products()), settings)
